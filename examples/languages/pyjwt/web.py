from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jwt

keys = jwt.PyJWKClient("https://id.example.org/keys")


class Web(BaseHTTPRequestHandler):
    def do_GET(self):
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            claims = jwt.decode(
                token, keys.get_signing_key_from_jwt(token), algorithms=["ES256"],
                issuer="https://id.example.org", audience="web", subject="spiffe://example.org/ns/shop/sa/api",
                options={"require": ["exp", "sub"]},  # or a token without a subject passes
            )
            status, text = 200, claims["sub"]
        except jwt.PyJWTError as err:
            status, text = 401, str(err)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())


ThreadingHTTPServer(("127.0.0.1", 8080), Web).serve_forever()
