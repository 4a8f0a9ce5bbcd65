// A raftcache client for Node.js. docs/develop/write-a-client.md specifies the protocol.
import { createHash, randomUUID } from "node:crypto";
import http from "node:http";
import net from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import tls from "node:tls";
import pLimit from "p-limit";
import WebSocket from "ws";
import { type Entry, NearCache } from "./near.ts";

export interface Options {
  user?: string;
  password?: string;
  /** For `https:` URLs: `ca`, and for mutual TLS also `cert` and `key`. */
  tls?: tls.SecureContextOptions;
  /** The limit for all attempts of a call together. The default is 10 seconds. */
  timeoutMs?: number;
  /** The capacity of the near cache, which is disabled by default. */
  nearKeys?: number;
}

/** The operation was not applied, and never will be. */
export class NotApplied extends Error {}
/** The write may have been applied, or may still be applied, but at most once. */
export class OutcomeUnknown extends Error {}

type Fields = Record<string, string>;
type Expiry = { ttlMs?: number };
type Node = { url: URL; idle: net.Socket[]; respondedAt: number; cluster?: string };
type Request = { method: string; path: string; query?: Fields; headers?: Fields; body?: Buffer };
type Problem = { type: string; detail: string; time_us?: number };
type Response = { status: number; headers: http.IncomingHttpHeaders; body: Buffer; problem?: Problem };
type DatedKey = { key: string; date: number };

const ATTEMPT_MS = 2000;
const MAX_CALLS = 32;
const NO_CLUSTER = createHash("sha256").digest("hex");
const RETRY_STATUSES = [408, 429, 500, 502, 503, 504];
/** The problems that the cluster records, and that therefore settle earlier attempts too. */
const RESULTS = ["key-not-found", "precondition-failed", "not-an-integer", "overflow", "out-of-bounds", "wrong-type"];

const pathOf = (key: string) => `/v1/keys/${encodeURIComponent(key)}`;
const ttlOf = ({ ttlMs }: Expiry): Fields => (ttlMs === undefined ? {} : { ttl: `${ttlMs}ms` });
const versionOf = (response: Response) => Number(/\d+/.exec(response.headers.etag!));

/** Every operation can throw `NotApplied`, and every write can throw `OutcomeUnknown`. */
export class Client {
  readonly stats = { nearHits: 0, retries: 0 };
  /** In order of preference. */
  private nodes: Node[];
  private cluster?: string;
  private clockOffsetUs = 0;
  /** The idempotency keys without a write in progress, each with its latest date. */
  private freeKeys: DatedKey[] = [];
  private limit = pLimit(MAX_CALLS);
  private credentials: Fields = {};
  private secureContext: tls.SecureContext;
  private timeoutMs: number;
  private near?: NearCache;
  private closed = false;

  constructor(urls: string[], options: Options = {}) {
    if (!urls.length || !urls.every((url) => /^https?:\/\//.test(url))) {
      throw new TypeError("Expected at least one URL, each starting with http:// or https://.");
    }
    const nodes = urls.map((url) => ({ url: new URL(url), idle: [], respondedAt: 0 }));
    this.nodes = [...nodes];
    this.secureContext = tls.createSecureContext(options.tls);
    this.timeoutMs = options.timeoutMs ?? 10_000;
    if (options.password) {
      const token = Buffer.from(`${options.user ?? "default"}:${options.password}`).toString("base64");
      this.credentials = { Authorization: `Basic ${token}` };
    }
    if (options.nearKeys) {
      this.near = new NearCache(options.nearKeys, async (attempt) => {
        const node = nodes[attempt % nodes.length];
        const socket = await this.connect(node, AbortSignal.timeout(ATTEMPT_MS));
        const url = new URL("/v1/leases", node.url);
        return new WebSocket(url, { headers: this.credentials, createConnection: () => socket });
      });
    }
  }

  /** Returns the value, or null if the key does not exist. */
  async get(key: string): Promise<Buffer | null> {
    return (await this.entry(key))?.value ?? null;
  }

  /** Returns the value with its version, or null if the key does not exist. */
  async entry(key: string): Promise<Entry | null> {
    const copy = this.near?.lookup(key);
    if (copy) this.stats.nearHits++;
    const entry = copy ? copy.entry : await this.read(key);
    return entry && { ...entry, value: Buffer.from(entry.value) }; // the caller may modify it
  }

  /** Stores a value and returns its version. */
  async set(key: string, value: string | Buffer, expiry: Expiry = {}): Promise<number> {
    const request = { method: "PUT", path: pathOf(key), query: ttlOf(expiry), body: Buffer.from(value) };
    return versionOf(await this.call(request));
  }

  /** Stores a value if the key has `version`, which is 0 for a missing key. Returns whether it did. */
  async compareAndSet(key: string, version: number, value: string | Buffer, expiry: Expiry = {}): Promise<boolean> {
    const headers: Fields = version === 0 ? { "If-None-Match": "*" } : { "If-Match": `"${version}"` };
    const request = { method: "PUT", path: pathOf(key), query: ttlOf(expiry), headers, body: Buffer.from(value) };
    return !(await this.call(request, "precondition-failed")).problem;
  }

  /** Deletes a key and returns whether it existed. */
  async delete(key: string): Promise<boolean> {
    return !(await this.call({ method: "DELETE", path: pathOf(key) }, "key-not-found")).problem;
  }

  /** Adds to a 64-bit counter and returns the sum. The TTL applies only if this creates the key. */
  async incr(key: string, by = 1n, expiry: Expiry = {}): Promise<bigint> {
    const query = { by: `${by}`, ...ttlOf(expiry) };
    const { body } = await this.call({ method: "POST", path: `${pathOf(key)}/incr`, query });
    const digits = /"value":(-?\d+)/.exec(body.toString())![1]; // JSON.parse would round them
    return BigInt(digits);
  }

  /** Releases the leases and the connections. Calls in progress start no further attempt. */
  close(): void {
    this.closed = true;
    this.near?.close();
    this.nodes.forEach(disconnect);
  }

  private async read(key: string): Promise<Entry | null> {
    const read = this.near?.begin(key);
    let entry: Entry | null = null;
    let grant: string | undefined;
    try {
      const query = read && { holder: read.holder };
      const response = await this.call({ method: "GET", path: pathOf(key), query }, "key-not-found");
      if (!response.problem) entry = { value: response.body, version: versionOf(response) };
      grant = response.headers["raftcache-lease"]?.toString();
      return entry;
    } finally {
      if (read) this.near?.end(read, entry, grant);
    }
  }

  /** Returns a success or the problem `expected`. */
  private async call(request: Request, expected?: string): Promise<Response> {
    const deadline = performance.now() + this.timeoutMs;
    const response = await this.limit(() => this.retry(request, deadline));
    const { problem } = response;
    if (problem && problem.type !== expected) throw new NotApplied(problem.detail, { cause: problem });
    return response;
  }

  /** Sends one attempt at a time until a response is the result of the whole call. */
  private async retry(request: Request, deadline: number): Promise<Response> {
    const started = performance.now();
    if (deadline - started < this.timeoutMs / 2) throw new NotApplied("Too many calls are waiting. Retry later.");
    let id: DatedKey | undefined;
    let doubts = 0; // the attempts that may have been applied
    let cluster = this.cluster; // the one that received them
    let reason = "the client is closed";
    for (let count = 0, now = started; now < deadline && !this.closed; count++, now = performance.now()) {
      if (count) this.stats.retries++;
      const node = this.nodes[0];
      const attemptMs = Math.ceil(Math.min(Math.max(ATTEMPT_MS, now - started), deadline - now, 60_000));
      const signal = AbortSignal.timeout(attemptMs);
      try {
        node.idle = node.idle.filter((socket) => socket.writable);
        const socket = node.idle.pop()?.ref() ?? (await this.connect(node, signal));
        if (id && doubts > 0 && this.cluster !== cluster) {
          socket.destroy();
          reason = "the cluster was replaced";
          break;
        }
        cluster = this.cluster;
        if (request.method !== "GET") id ??= this.takeKey();
        const dated = id && { "Idempotency-Key": id.key, "Idempotency-Time": `${id.date}` };
        const headers = { ...request.headers, ...this.credentials, ...dated };
        const query = { ...request.query, timeout: `${Math.ceil(0.75 * attemptMs)}ms` };
        doubts++;
        const response = await exchange(node, socket, { ...request, headers, query }, signal);
        node.respondedAt = performance.now();
        node.idle.push(socket.unref());
        if (this.closed || cluster !== this.cluster) disconnect(node);

        const { status, problem } = response;
        if (status < 300 || (problem && RESULTS.includes(problem.type))) {
          if (id) this.freeKeys.push(id);
          return response;
        }
        reason = `${node.url.origin}: status ${status}. ${problem?.detail ?? "A proxy may have responded."}`;
        const isUnknown = problem ? status === 500 || status === 504 : status >= 500;
        if (!isUnknown) doubts--;
        if (id && problem?.time_us) {
          this.setTime(problem.time_us);
          if (doubts === 0) id = { key: randomUUID(), date: problem.time_us };
          else if (id.date < problem.time_us) break; // only a future date can become valid
        } else if (!isUnknown && !RETRY_STATUSES.includes(status)) break;
      } catch (error) {
        reason = `${node.url.origin}: ${signal.aborted ? "timed out" : error}`;
        if (node.respondedAt <= now) disconnect(node); // otherwise it is only slow, and handshakes would add load
      }
      if (this.nodes[0] === node) this.nodes.push(this.nodes.shift()!);
      await sleep(Math.random() * Math.min(20 * 2 ** count, 500));
    }
    const operation = `${request.method} ${request.path.slice(0, 100)}`;
    if (id && doubts > 0) throw new OutcomeUnknown(`${operation} may or may not have been applied: ${reason}`);
    throw new NotApplied(`${operation} was not applied: ${reason}`);
  }

  private takeKey(): DatedKey {
    const { key, date } = this.freeKeys.pop() ?? { key: randomUUID(), date: 0 };
    return { key, date: Math.max(date + 1, Math.floor(1000 * performance.now() + this.clockOffsetUs)) };
  }

  private setTime(clusterUs: number): void {
    this.clockOffsetUs = clusterUs - 1000 * performance.now();
  }

  /** Returns a new connection, after checking without credentials that it leads to the cluster. */
  private async connect(node: Node, signal: AbortSignal): Promise<net.Socket> {
    const { protocol, hostname, port } = node.url;
    const host = hostname.replace(/^\[|\]$/g, "");
    const secure = { servername: net.isIP(host) ? undefined : host, secureContext: this.secureContext };
    const socket = protocol === "https:" ? tls.connect(+port || 443, host, secure) : net.connect(+port || 80, host);
    socket.setNoDelay().on("error", () => {}); // an idle connection can fail too
    const request = { method: "GET", path: "/healthz", headers: { "Cache-Control": "no-cache" } };
    const { headers, status } = await exchange(node, socket, request, signal);
    const cluster = (node.cluster = headers["raftcache-cluster-digest"]?.toString() ?? NO_CLUSTER);
    if (cluster !== NO_CLUSTER && (!this.cluster || this.nodes.every((each) => each.cluster === cluster))) {
      if (this.cluster && this.cluster !== cluster) {
        process.emitWarning("raftcache: cluster replaced");
        this.nodes.forEach(disconnect);
        this.near?.reset();
      }
      this.cluster = cluster;
    }
    if (cluster !== this.cluster) {
      socket.destroy();
      throw new Error(`/healthz (status ${status}) does not identify this client's cluster`);
    }
    if (!socket.writable) throw new Error("the connection was closed after /healthz");
    this.setTime(Number(headers["raftcache-time"]));
    return socket;
  }
}

function disconnect(node: Node): void {
  for (const socket of node.idle.splice(0)) socket.destroy();
}

/** Sends one request. Unlike `fetch`, this uses a given connection and does not normalize the path. */
async function exchange(node: Node, socket: net.Socket, request: Request, signal: AbortSignal): Promise<Response> {
  const options = {
    method: request.method,
    path: request.query ? `${request.path}?${new URLSearchParams(request.query)}` : request.path,
    headers: { ...request.headers, Host: node.url.host, Connection: "keep-alive" },
    createConnection: () => socket,
    signal,
  };
  const outgoing = http.request(options);
  const message = await new Promise<http.IncomingMessage>((resolve, reject) => {
    outgoing.on("response", resolve).on("error", reject).end(request.body);
  });
  const body = Buffer.concat(await message.toArray());
  if (!outgoing.writableFinished) socket.destroy(); // the request was rejected during the upload
  const response: Response = { status: message.statusCode!, headers: message.headers, body };
  if (message.headers["content-type"]?.startsWith("application/problem+json")) {
    const problem = JSON.parse(body.toString());
    const type = /^urn:raftcache:problem:(.+)/.exec(problem.type)?.[1];
    if (type) response.problem = { ...problem, type };
  }
  return response;
}
