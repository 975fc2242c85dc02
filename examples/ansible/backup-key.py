"""Compares a backup key with a member's, or installs it: backup-key.py compare|install GIVEN INSTALLED

It accepts the same forms of a key as "countersign init", and is for members whose backup.key names a file. It never
replaces a key.
"""
import base64
import os
import re
import shutil
import sys
import tempfile


def read_key(path):
    with open(path, "rb") as file:
        data = file.read(1025)
    if len(data) == 32:
        return data

    encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
    text = data.decode(encoding, "replace").strip() if len(data) <= 1024 else ""
    digits = "".join(text.split())
    if re.fullmatch("[0-9a-fA-F]{64}", digits):
        return bytes.fromhex(digits)
    text = re.sub("[\r\n]", "", text)
    if re.fullmatch("([A-Za-z0-9+/]{43}|[A-Za-z0-9_-]{43})=?", text):
        return base64.urlsafe_b64decode(text[:43] + "=")
    sys.exit(path + " must contain exactly 32 raw bytes, or those bytes as base64 or hex.")


def install(key, path):
    directory = os.path.dirname(path)
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        file.write(key)
        file.flush()
        shutil.chown(file.name, "countersign")
        os.fsync(file.fileno())
        os.link(file.name, path)
    os.fsync(os.open(directory, os.O_RDONLY))
    print("installed")


action, given, installed = sys.argv[1:]
key = read_key(given)
if os.path.lexists(installed):
    if read_key(installed) != key:
        sys.exit("A member has another backup key, which was not overwritten. Put your copy of that key into backup.key.")
elif action == "install":
    install(key, installed)
