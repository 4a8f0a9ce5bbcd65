// A proxy in front of a real node, with which a schedule delays, loses and changes messages.
import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import type { AddressInfo } from "node:net";
import WebSocket, { WebSocketServer } from "ws";
import { options, urls } from "./environment.ts";

export type Response = { status: number; headers: http.IncomingHttpHeaders; body?: Buffer };
/** Returns the response for the client, or nothing to close the connection. */
export type Step = (forward: (headers?: Record<string, string>) => Promise<Response>) => Promise<Response | void>;

const agent = new https.Agent({ ...options.tls, keepAlive: true });

export class Proxy {
  /** Each step handles one request for a key. Requests without a step are forwarded. */
  steps: Step[] = [];
  revocations: "delivered" | "lost" | "of all keys" = "delivered";
  digest?: string;
  acks = 0;
  requests = 0;
  private server = http.createServer({ keepAliveTimeout: 0 }, (request, response) => this.serve(request, response));
  private holders = new WebSocketServer({ server: this.server });

  async listen(): Promise<string> {
    this.holders.on("connection", (client, { url, headers: { authorization } }) => {
      const node = new WebSocket(urls[0] + url, { ...options.tls, headers: { authorization } });
      node.on("error", () => client.terminate());
      node.on("message", (data) => {
        const message = JSON.parse(data.toString());
        if (message.revoke && this.revocations === "lost") return;
        if (message.revoke && this.revocations === "of all keys") message.keys = null;
        client.send(JSON.stringify(message));
      });
      client.on("message", (data) => {
        this.acks++;
        if (node.readyState === WebSocket.OPEN) node.send(data.toString());
      });
    });
    await once(this.server.listen(0, "127.0.0.1"), "listening");
    return `http://127.0.0.1:${(this.server.address() as AddressInfo).port}`;
  }

  disconnectHolders(): void {
    for (const client of this.holders.clients) client.terminate();
  }

  private async serve(request: http.IncomingMessage, outgoing: http.ServerResponse): Promise<void> {
    const body = Buffer.concat(await request.toArray());
    const path = request.url!.replace(/timeout=\w+/, "timeout=60s");
    const forward = async (changed = {}): Promise<Response> => {
      const sent = { agent, path, method: request.method, headers: { ...request.headers, ...changed } };
      const [message] = await once(https.request(urls[0], sent).end(body), "response");
      if (this.digest) message.headers["raftcache-cluster-digest"] = this.digest;
      return { status: message.statusCode, headers: message.headers, body: Buffer.concat(await message.toArray()) };
    };
    if (request.headers.authorization) this.requests++;
    const step = path === "/healthz" ? undefined : this.steps.shift();
    const response = await (step ? step(forward) : forward());
    if (response) outgoing.writeHead(response.status, response.headers).end(response.body);
    else outgoing.destroy();
  }
}
