"""Logs in with a JWT-SVID by hvac. Prints the password in shop/db and the status for bank/db."""
import os

import hvac

client = hvac.Client(url=os.environ["VAULT_ADDR"], verify=os.environ["VAULT_CACERT"])
client.auth.jwt.jwt_login(role="any", jwt=os.environ["JWT_SVID"])
assert client.is_authenticated() and not client.sys.is_sealed()
kv = client.secrets.kv.v2
assert kv.list_secrets("shop")["data"]["keys"] == ["api/", "db"]
password = kv.read_secret_version("shop/db", raise_on_deleted_version=True)["data"]["data"]["password"]
try:
    kv.read_secret_version("bank/db", raise_on_deleted_version=True)
except hvac.exceptions.Forbidden:
    print(password, 403)
