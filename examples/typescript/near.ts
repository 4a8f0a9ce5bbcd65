// The holder's side of the lease protocol. "Rule N" refers to docs/develop/write-a-client.md.
import { setTimeout as sleep } from "node:timers/promises";
import { LRUCache } from "lru-cache";
import WebSocket from "ws";

export type Entry = { value: Buffer; version: number };
type Read = { key: string; holder: string; elapsedMs: () => number };
type Copy = { entry: Entry | null; session: string; ttlMs: number; elapsedMs: () => number };

/** The monotonic clock stops in a system suspend, and the wall clock can step back, so use both. */
function stopwatch(): () => number {
  const [monotonic, wall] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - monotonic, Date.now() - wall);
}

const decode = (base64: string) => Buffer.from(base64, "base64").toString();

export class NearCache {
  private copies: LRUCache<string, Copy>;
  /** The remaining milliseconds by session. The IDs are strings, because they have 63 bits. */
  private leases = new LRUCache<string, () => number>({ max: 1024 });
  private reads = new Set<Read>();
  private prefixes: string[] = [];
  private holder?: string;
  private socket?: WebSocket;
  private closed = false;

  constructor(maxKeys: number, open: (attempt: number) => Promise<WebSocket>) {
    this.copies = new LRUCache({ max: maxKeys });
    void this.keepConnected(open);
  }

  /** Rule 1. Returns undefined if the key cannot be cached. Otherwise, `end` must follow. */
  begin(key: string): Read | undefined {
    if (!this.holder || !this.prefixes.some((prefix) => key.startsWith(prefix))) return;
    const read = { key, holder: this.holder, elapsedMs: stopwatch() };
    this.reads.add(read);
    return read;
  }

  /** Rule 2. `grant` is the `Raftcache-Lease` header. */
  end(read: Read, entry: Entry | null, grant?: string): void {
    const inFlight = this.reads.delete(read);
    if (!inFlight || !grant) return;
    const [session, leaseMs, ttlMs] = grant.split(" ");
    const elapsedMs = read.elapsedMs;
    const remainingMs = () => Number(leaseMs) - elapsedMs();
    if (remainingMs() > this.remainingMs(session)) this.leases.set(session, remainingMs);
    this.copies.set(read.key, { entry, session, elapsedMs, ttlMs: ttlMs === "-1" ? Infinity : Number(ttlMs) });
  }

  /** Rule 3. */
  lookup(key: string): Copy | undefined {
    const copy = this.copies.get(key);
    if (copy && this.remainingMs(copy.session) > 0 && copy.elapsedMs() < copy.ttlMs) return copy;
  }

  /** Leaves the previous cluster. */
  reset(): void {
    this.dropAll();
    this.socket?.terminate();
  }

  close(): void {
    this.closed = true;
    this.holder = undefined;
    this.dropAll();
    if (this.socket?.readyState === WebSocket.OPEN) this.socket.send('{"release":true}');
    else this.socket?.terminate();
  }

  private remainingMs(session: string): number {
    return this.leases.get(session)?.() ?? 0;
  }

  /** Rule 4. */
  private drop(keys: Set<string>): void {
    for (const key of keys) this.copies.delete(key);
    for (const read of this.reads) if (keys.has(read.key)) this.reads.delete(read);
  }

  private dropAll(): void {
    this.copies.clear();
    this.reads.clear();
  }

  private async keepConnected(open: (attempt: number) => Promise<WebSocket>): Promise<void> {
    for (let attempt = 0, failures = 0; !this.closed; attempt++) {
      try {
        await this.listen((this.socket = await open(attempt)));
        failures = 0;
      } catch (error) {
        if (++failures === 5) process.emitWarning(`raftcache: reading without the near cache: ${error}`);
      }
      this.holder = undefined;
      await sleep(Math.min(100 * 2 ** failures, 10_000), undefined, { ref: false });
    }
  }

  /** Handles messages until the connection ends. */
  private listen(socket: WebSocket): Promise<unknown> {
    let silentSeconds = 0;
    const pings = setInterval(() => {
      if (++silentSeconds > 3 || this.closed) socket.terminate();
      else if (socket.readyState === WebSocket.OPEN) socket.ping();
    }, 1000);
    socket.on("pong", () => (silentSeconds = 0));
    socket.on("close", () => clearInterval(pings));
    socket.on("message", (data) => {
      if (this.closed) return;
      const message = JSON.parse(data.toString());
      if ("holder" in message) {
        this.holder = message.holder;
        this.prefixes = message.prefixes.map(decode);
      } else if ("revoke" in message) {
        if (message.keys === null) this.dropAll();
        else this.drop(new Set(message.keys.map(decode)));
        socket.send(JSON.stringify({ ack: message.revoke }));
      }
    });
    return new Promise((resolve, reject) => socket.on("close", resolve).on("error", reject));
  }
}
