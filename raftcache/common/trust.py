"""Verification of certificates, shared by the client and the server."""

import ssl


def enable_revocation(context: ssl.SSLContext) -> None:
    """Make ``context`` check revocation lists. Call this after loading its CAs.

    OpenSSL can check a whole chain only up to a root. If a CA is trusted without its root, it
    checks only the peer's own certificate. Nodes check the rest themselves.
    """
    cas = context.get_ca_certs()
    context.verify_flags &= ~(ssl.VERIFY_X509_PARTIAL_CHAIN | ssl.VERIFY_CRL_CHECK_CHAIN)
    if {ca["issuer"] for ca in cas} <= {ca["subject"] for ca in cas}:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    else:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | ssl.VERIFY_CRL_CHECK_LEAF
