from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc


def serve(domain, address, api_address):
    def read():
        return Path("/run/web/svid.pem").read_bytes(), Path(f"/run/web/{domain}.pem").read_bytes()

    def configuration():  # gRPC calls it before each handshake
        svid, roots = read()
        return grpc.ssl_server_certificate_configuration([(svid, svid)], roots)

    def hello(request, call):
        if call.auth_context().get("peer_spiffe_id") != [f"spiffe://{domain}/ns/shop/sa/api".encode()]:
            call.abort(grpc.StatusCode.PERMISSION_DENIED, "not allowed")
        svid, roots = read()  # a channel keeps its credentials: make a new one before they expire
        credentials = grpc.ssl_channel_credentials(roots, svid, svid)
        with grpc.secure_channel(api_address, credentials, [("grpc.ssl_target_name_override", "api.shop")]) as api:
            return api.unary_unary("/shop.Shop/Hello")(request, timeout=30)

    methods = {"Hello": grpc.unary_unary_rpc_method_handler(hello)}
    server = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("shop.Shop", methods)])
    server.add_secure_port(address, grpc.dynamic_ssl_server_credentials(
        configuration(), configuration, require_client_authentication=True))
    server.start()
    return server


own = serve("example.org", "127.0.0.1:8443", "127.0.0.1:9443")
partner = serve("partner.example", "127.0.0.1:8444", "127.0.0.1:9444")
own.wait_for_termination()
