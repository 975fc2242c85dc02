import socket
import socketserver

from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store
from OpenSSL import SSL
from spiffe import SpiffeId, X509Source

PEERS = {
    "spiffe://example.org/ns/shop/sa/api",
    "spiffe://partner.example/ns/shop/sa/api",
}
source = X509Source()


def secure(sock, server_side):
    svid = source.svid
    context = SSL.Context(SSL.TLS_METHOD)
    context.use_certificate(svid.leaf)
    context.use_privatekey(svid.private_key)
    for certificate in svid.cert_chain[1:]:
        context.add_extra_chain_cert(certificate)
    # OpenSSL accepts any chain here. It is verified below, before any data is sent or read.
    context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, lambda *_: True)
    tls = SSL.Connection(context, sock)
    tls.set_accept_state() if server_side else tls.set_connect_state()
    tls.do_handshake()

    leaf = tls.get_peer_certificate(as_cryptography=True)
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    [peer] = names.get_values_for_type(x509.UniformResourceIdentifier)
    if peer not in PEERS:
        raise PermissionError(f"{peer} is not allowed")
    roots = source.get_bundle_for_trust_domain(SpiffeId(peer).trust_domain).x509_authorities
    # Also for a server: cryptography's server verifier wants a DNS name, and an SVID is good for both uses.
    verifier = PolicyBuilder().store(Store(list(roots))).build_client_verifier()
    verifier.verify(leaf, tls.get_peer_cert_chain(as_cryptography=True) or [])
    return tls


def answer(sock, *_):
    caller = secure(sock, server_side=True)
    with socket.create_connection(("127.0.0.1", 9443)) as api:
        caller.sendall(secure(api, server_side=False).recv(4096))


socketserver.ThreadingTCPServer(("127.0.0.1", 8443), answer).serve_forever()
