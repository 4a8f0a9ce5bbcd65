"""``/`` and ``/docs``: the index of the API and its interactive reference.

The reference is Swagger UI, which renders ``/openapi.json``. Its script and style sheet are in
``swagger-ui/``. Each file has a fixed route, so no part of a request becomes a file name. The
content security policy keeps the page from contacting any other host.
"""

import gzip
from functools import cache
from pathlib import Path
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from raftcache import __version__
from raftcache.server.http.api.dashboard import hash_source
from raftcache.server.http.endpoint import AUTHORIZED_BY_HANDLER, Content, endpoint
from raftcache.server.http.query import AnyQuery
from raftcache.server.http.responses import json_response

_SCRIPT: Final = "swagger-ui-bundle.js"
_STYLE: Final = "swagger-ui.css"
_START_SCRIPT: Final = """
const isDark = matchMedia("(prefers-color-scheme: dark)").matches;
document.documentElement.classList.toggle("dark-mode", isDark);
// Swagger UI offers a binary response only as a download. Also display a short value as text.
const responseBody = (Original, {React}) => props => {
  const [text, setText] = React.useState(""), value = props.content, h = React.createElement;
  React.useEffect(() => {
    setText("");
    if (value instanceof Blob && value.size <= 65536) value.text().then(setText);
  }, [value]);
  return h("div", null, h(Original, props), text && h("pre", {className: "microlight"}, text));
};
// Swagger UI displays only complete responses, so end a stream after 3 s.
async function startOfStream(response) {
  const reader = response.body.getReader(), chunks = [];
  setTimeout(() => reader.cancel(), 3000);
  for (let chunk; !(chunk = await reader.read()).done;) chunks.push(chunk.value);
  return new Response(new Blob([...chunks, ": This page displays the first 3 seconds."]), response);
}
const firstMessage = url => new Promise((resolve, reject) => {
  const socket = new WebSocket(url.replace("http", "ws"));
  socket.onclose = () => reject(new Error("The WebSocket handshake failed."));
  socket.onmessage = ({data}) => {
    resolve(Object.defineProperty(Response.json(JSON.parse(data)), "status", {value: 101}));
    socket.close();
  };
});
const encodeUtf8 = text => unescape(encodeURIComponent(String(text).toWellFormed()));
const encodeValues = object =>
  Object.fromEntries(Object.entries(object).map(([name, text]) => [name, encodeUtf8(text)]));
async function userFetch(target, request) {
  // The page's own URL may contain credentials, which fetch rejects.
  const {pathname, search} = new URL(target, location), url = location.origin + pathname + search;
  const headers = encodeValues(request.headers);
  // Prevent the browser's password prompt, whose answer could not replace these credentials.
  if (headers.Authorization) headers["X-Requested-With"] = "XMLHttpRequest";
  const response = await fetch(url, {...request, headers});
  // A WebSocket would hide the response to a denied request. 400 means that it is permitted.
  if (pathname === "/v1/leases" && response.status === 400) return firstMessage(url);
  return pathname === "/v1/watch" && response.ok ? startOfStream(response) : response;
}
// Swagger UI accepts any credentials, so have the node check them first.
const authorizeWithPersistOption = (original, {errActions}) => async schemes => {
  errActions.clear({type: "auth"});
  for (const [authId, {value}] of Object.entries(schemes)) {
    if (!value) continue;
    const Authorization = authId === "token" ? `Bearer ${value}`
      : `Basic ${btoa(encodeUtf8(`${value.username ?? ""}:${value.password ?? ""}`))}`;
    const message = await userFetch("/", {headers: {Authorization}})
      .then(async response => response.ok ? "" : (await response.json()).detail).catch(String);
    if (message) {
      return errActions.newAuthErr({authId, source: "Authorization", level: "failed. ", message});
    }
  }
  original(schemes);
};
// Swagger UI encodes Basic credentials as Latin-1.
const executeRequest = original => request => {
  const basic = request.securities.authorized?.password;
  if (basic) basic.value = encodeValues(basic.value);
  return original(request);
};
// Swagger UI rejects a value by quoting the regular expression. The node's errors are clearer.
const updateJsonSpec = original => spec => original(JSON.parse(JSON.stringify(spec),
  (name, value) => name === "pattern" && typeof value === "string" ? undefined : value));
const statePlugins = {
  auth: {wrapActions: {authorizeWithPersistOption}},
  spec: {wrapActions: {executeRequest, updateJsonSpec}},
};
const ui = SwaggerUIBundle({
  requestInterceptor: request => Object.assign(request, {userFetch}),
  syntaxHighlight: false,  // it blocks the page while it renders a large response
  url: "/openapi.json", dom_id: "#reference", deepLinking: true, defaultModelsExpandDepth: 0,
  validatorUrl: null, plugins: [() => ({wrapComponents: {responseBody}, statePlugins})],
});
"""
_PAGE: Final = """\
<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>raftcache HTTP API</title>
<link rel="icon" href="data:,">
<link rel="stylesheet" href="/docs/{style}">
</head>
<body>
<nav class="swagger-ui"><p class="wrapper"><a href="/ui">Dashboard</a></p></nav>
<noscript>This page needs JavaScript. See <a href="/openapi.json">/openapi.json</a>.</noscript>
<main id="reference"></main>
<script src="/docs/{script}" integrity="{integrity}"></script>
<script>{start}</script>
</body>
</html>
"""
_FILE_HEADERS: Final = {
    "Cache-Control": "private, max-age=86400",
    "X-Content-Type-Options": "nosniff",
}
_LINKS: Final = {
    "docs": "/docs",
    "openapi": "/openapi.json",
    "dashboard": "/ui",
    "keys": "/v1/keys",
    "cluster": "/v1/cluster",
    "metrics": "/metrics",
    "ready": "/readyz",
}


class ApiIndex(msgspec.Struct):
    """The entry points of the API."""

    name: Annotated[str, Meta(description="Always `raftcache`.")]
    version: Annotated[str, Meta(description="The raftcache version of the responding node.")]
    links: Annotated[dict[str, str], Meta(description="Paths of the main resources, by name.")]


@endpoint(
    "getIndex",
    "GET /",
    acl_command=AUTHORIZED_BY_HANDLER,
    responses={
        200: Content(ApiIndex, "The entry points of the API"),
        302: Content(None, "The client accepts HTML and is redirected to `/ui`"),
    },
)
async def index(request: web.Request, query: AnyQuery) -> web.Response:
    """Get the API index.

    Redirects a browser to the dashboard. Any authenticated user may send this request.
    """
    if "text/html" in request.headers.get("Accept", "").lower():
        return web.Response(status=302, headers={"Location": "/ui"})
    return json_response(ApiIndex("raftcache", __version__, _LINKS))


@endpoint("getDocs", "GET /docs", acl_command="command|docs", responses={200: Content("text/html")})
async def docs(request: web.Request, query: AnyQuery) -> web.Response:
    """Get the interactive API reference.

    The page needs no internet access. It sends its requests to this node.
    """
    page, policy = _page_and_policy()
    headers = {
        "Content-Type": "text/html; charset=utf-8",
        "Content-Security-Policy": policy,
        "Referrer-Policy": "no-referrer",
        "X-Content-Type-Options": "nosniff",
    }
    return web.Response(headers=headers, body=page)


@endpoint(
    "getDocsScript",
    f"GET /docs/{_SCRIPT}",
    acl_command="command|docs",
    responses={200: Content("text/javascript")},
    shares_body=True,
)
async def docs_script(request: web.Request, query: AnyQuery) -> web.Response:
    """Get the script of the API reference."""
    headers = {"Content-Type": "text/javascript; charset=utf-8", **_FILE_HEADERS}
    return web.Response(headers=headers, body=_read_file(_SCRIPT))


@endpoint(
    "getDocsStyle",
    f"GET /docs/{_STYLE}",
    acl_command="command|docs",
    responses={200: Content("text/css")},
    shares_body=True,
)
async def docs_style(request: web.Request, query: AnyQuery) -> web.Response:
    """Get the style sheet of the API reference."""
    headers = {"Content-Type": "text/css; charset=utf-8", **_FILE_HEADERS}
    return web.Response(headers=headers, body=_read_file(_STYLE))


@cache
def _read_file(name: str) -> bytes:
    """Return a file of Swagger UI. It is read on first use, because the script is about 2 MB."""
    return gzip.decompress((Path(__file__).parent / "swagger-ui" / f"{name}.gz").read_bytes())


@cache
def _page_and_policy() -> tuple[bytes, str]:
    """Return the page of ``/docs`` and its ``Content-Security-Policy``.

    Scripts are allowed by hash. ``'self'`` would also allow the values that clients have stored.
    """
    script_hash = hash_source(_read_file(_SCRIPT))
    integrity = script_hash.strip("'")
    # The query keeps a browser from using the cached script of another release.
    script = f"{_SCRIPT}?{integrity}"
    page = _PAGE.format(style=_STYLE, script=script, integrity=integrity, start=_START_SCRIPT)
    policy = (
        "default-src 'none'; connect-src 'self'; img-src data:; style-src 'self';"
        f" script-src {script_hash} {hash_source(_START_SCRIPT.encode())}; base-uri 'none';"
        " form-action 'none'; frame-ancestors 'none'"
    )
    return page.encode(), policy
