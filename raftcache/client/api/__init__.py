"""The public interface of the client, which turns calls into requests.

- ``blocking``: ``Client`` and ``Namespace``.
- ``asynchronous``: ``AsyncClient`` and ``AsyncNamespace``.
- ``caching``: ``get_or_compute`` and ``cached``. ``key_format``: the keys of a cached function.
  ``introspection``: its annotations, arguments and results. ``tags``: invalidation by tag.
- ``transactions``: optimistic transactions.
- ``locks``: locks with fencing tokens.
- ``watch``: streams of key changes.
- ``operations``: the operations on keys.
- ``view``: the internal side of a namespace, on which the modules above build.
- ``wire``: the encoding of requests and the decoding of responses.
- ``codecs``: the encoding and compression of values.
"""
