import { Configuration } from "./raftcache";

const { RAFTCACHE_URLS, RAFTCACHE_USER, RAFTCACHE_PASSWORD } = process.env;

export const configuration = new Configuration({
  basePath: RAFTCACHE_URLS!.split(",")[0],
  username: RAFTCACHE_PASSWORD && (RAFTCACHE_USER ?? "default"),
  password: RAFTCACHE_PASSWORD,
  fetchApi: (url, init) => fetch(url, { ...init, signal: init?.signal ?? AbortSignal.timeout(10_000) }),
});
