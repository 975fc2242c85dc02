import functools
import os
import socket
import socketserver
import ssl
import threading


@functools.lru_cache(maxsize=8)
def context(folder, domain, server_side):
    c = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    c.check_hostname = False  # secure() checks the SPIFFE ID instead
    c.verify_mode = ssl.CERT_REQUIRED
    c.minimum_version = ssl.TLSVersion.TLSv1_3  # which resumes sessions only by tickets
    if server_side:
        c.num_tickets = 0
    c.load_cert_chain(f"{folder}/svid.pem")
    c.load_verify_locations(f"{folder}/{domain}.pem")
    return c


def secure(sock, domain, server_side):
    tls = context(os.path.realpath("/run/web/..data"), domain, server_side).wrap_socket(sock, server_side)
    ids = [name for kind, name in tls.getpeercert().get("subjectAltName", ()) if kind == "URI"]
    if ids != [f"spiffe://{domain}/ns/shop/sa/api"]:
        tls.close()
        raise PermissionError(f"{ids} is not allowed")
    return tls


def serve(domain, port, api_port):
    def answer(sock, *_):
        with secure(sock, domain, server_side=True) as caller:
            with secure(socket.create_connection(("127.0.0.1", api_port)), domain, server_side=False) as api:
                caller.sendall(api.recv(4096))

    socketserver.ThreadingTCPServer(("127.0.0.1", port), answer).serve_forever()


threading.Thread(target=serve, args=("partner.example", 8444, 9444), daemon=True).start()
serve("example.org", 8443, 9443)
