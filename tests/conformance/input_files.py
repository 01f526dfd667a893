"""Keys and certificates for the table in inputs.py, as the `openssl` command writes them."""

from pathlib import Path

import testkit
from inputs import utf16

PASSWORD = "a-password-for-the-tests"
AUTHORITY = "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign,cRLSign"
LEAF = "-addext basicConstraints=critical,CA:FALSE -addext keyUsage=critical,digitalSignature"
CLIENT = f"-subj /CN=operator -CA intermediate -CAkey intermediate_key {LEAF} -addext extendedKeyUsage=clientAuth"
SERVER = f"-subj /CN=store -CA intermediate -CAkey intermediate_key {LEAF} -addext subjectAltName=DNS:localhost,IP:127.0.0.1"
P256, CERTIFY = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256", "req -config config -x509 -days 365"
CONFIG = "[req]\ndistinguished_name = req\n[ca]\ndefault_ca = ca\ndatabase = database\n"

# The name of each file, and the arguments that write it. `first_ca` is the CA of `leasehold certs`.
COMMANDS = {
    "last_ca_key": P256,
    "last_ca": f"{CERTIFY} -key last_ca_key -subj /CN=root {AUTHORITY}",
    "intermediate_key": P256,
    "intermediate": f"{CERTIFY} -key intermediate_key -subj /CN=intermediate -CA last_ca -CAkey last_ca_key {AUTHORITY}",
    "other_key": P256,
    "store_leaf": f"{CERTIFY} -key other_key {SERVER}",
    "ecparam": "ecparam -name prime256v1 -genkey",
    "key": "pkey -in ecparam",
    "sec1": "ec -in key",
    "leaf": f"{CERTIFY} -key key {CLIENT}",
    "p384": "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384",
    "p384_sec1": "ec -in p384",
    "p384_leaf": f"{CERTIFY} -key p384 {CLIENT}",
    "p521": "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521",
    "p521_leaf": f"{CERTIFY} -key p521 {CLIENT}",
    "rsa": "genpkey -algorithm RSA",
    "rsa_pkcs1": "rsa -in rsa -traditional",
    "rsa_leaf": f"{CERTIFY} -key rsa {CLIENT}",
    "ed25519": "genpkey -algorithm Ed25519",
    "ed25519_leaf": f"{CERTIFY} -key ed25519 {CLIENT}",
    "encrypted": f"pkey -in key -aes256 -passout pass:{PASSWORD}",
    "encrypted_sec1": f"ec -in key -aes256 -passout pass:{PASSWORD}",
    "pkcs12": f"pkcs12 -export -in leaf -inkey key -certfile intermediate -name operator -passout pass:{PASSWORD}",
    "bags": f"pkcs12 -in pkcs12 -noenc -passin pass:{PASSWORD}",
    "first_ca_text": "x509 -in first_ca -text",
    "last_ca_text": "x509 -in last_ca -text",
    "leaf_text": "x509 -in leaf -text",
    "der": "x509 -in first_ca -outform DER",
    "trusted": "x509 -in last_ca -trustout -addtrust serverAuth",
    "pkcs7": "crl2pkcs7 -nocrl -certfile last_ca",
    "crl": "ca -config config -gencrl -cert last_ca -keyfile last_ca_key -md sha256 -crldays 1",
    "request": "req -config config -new -key key -subj /CN=operator",
    "public_key": "pkey -in key -pubout",
}


def create_files(directory: Path, first_ca: str) -> dict[str, str]:
    """Returns the content of each file by its name. Bytes that are not UTF-8 are escaped as surrogates."""
    directory.mkdir()
    for name, text in {"first_ca": first_ca, "config": CONFIG, "database": ""}.items():
        (directory / name).write_text(text)
    for name, arguments in COMMANDS.items():
        testkit.run("openssl", *arguments.split(), "-out", name, cwd=directory)
    files = {name: (directory / name).read_bytes().decode(errors="surrogateescape") for name in ["first_ca", *COMMANDS]}
    return files | {"last_ca_utf16": utf16(files["last_ca"])}
