"""The table of a client's inputs and their expected results. Scenario 87 runs it against each library and the CLI.

A row sets variables, which are named without LEASEHOLD_. All others have clean values, for a cluster with TLS unless the row `is_plain`.
`{node}` and other names in braces stand for the values in input_scenarios.py, and for the files in input_files.py.
"""

import re
import textwrap
from collections.abc import Callable
from enum import Enum
from typing import NamedTuple


class File(NamedTuple):
    """The variable names a file. It has `content`, as changed by `edit`. `path` is the variable's value."""

    content: str
    edit: Callable[[str], str] = str
    path: str = "{path}"


class Result(Enum):
    ACCEPTED = "an acquire, a read and a write work as with clean input"
    REFUSED = "the client cannot be created; its error has the row's words, names the variable or its file, and shows no secret"
    OTHER_CLUSTER = "an acquire fails with this reason"
    EXACT_OR_REFUSED = "accepted, or refused by a runtime that cannot read the variable"


class Row(NamedTuple):
    """`says` has regular expressions. `locale` is the value of LC_ALL."""

    result: Result
    name: str
    variables: dict[str, str | File]
    says: tuple[str, ...] = ()
    is_plain: bool = False
    locale: str = "C.UTF-8"


def accepted(name: str, is_plain: bool = False, **variables: str | File) -> Row:
    return Row(Result.ACCEPTED, name, variables, (), is_plain)


def refused(name: str, *says: str, is_plain: bool = False, **variables: str | File) -> Row:
    return Row(Result.REFUSED, name, variables, says, is_plain)


def endpoints(name: str, value: str, is_plain: bool = False) -> Row:
    """An accepted form of both lists. `{address}` and `{port}` stand for those of the node, and of the store."""
    node, store = (value.replace("{address}", "{X}").replace("{port}", "{X_port}").replace("{X", "{" + it) for it in ("node", "store"))
    return accepted(name, is_plain, ENDPOINTS=node, STORE=store)


def pem_files(name: str, edit: Callable[[str], str]) -> Row:
    """An accepted form of all three files. The node needs the first CA, and the store the last. Both need the whole chain."""
    return accepted(name, CA=File(CAS, edit), CERT=File(CHAIN, edit), KEY=File("{key}", edit))


def each_line(form: str) -> Callable[[str], str]:
    return lambda text: "".join(form.format(line) for line in text.splitlines())


def before_each_block(prefix: str) -> Callable[[str], str]:
    return lambda text: text.replace("-----BEGIN ", prefix + "-----BEGIN ")


def wrapped(width: int) -> Callable[[str], str]:
    def wrap(body: re.Match[str]) -> str:
        return textwrap.fill(body[0].replace("\n", ""), width) + "\n"

    return lambda text: re.sub(r"(?m)(^[\w+/=]+\n)+", wrap, text)


def without_line(index: int) -> Callable[[str], str]:
    def remove(text: str) -> str:
        lines = text.splitlines(keepends=True)
        del lines[index]
        return "".join(lines)

    return remove


def utf16(text: str) -> str:
    """As `>` of Windows PowerShell writes it."""
    return (BOM + CRLF(text)).encode("utf-16-le").decode(errors="surrogateescape")


BOM, CRLF = "\ufeff", each_line("{}\r\n")
# In a value or a file, "\udcfc" is the single byte 0xfc, which is "ü" in Latin-1.
LATIN_1 = "Z\udcfcrich"
CAS, CHAIN = "{first_ca}{last_ca}", "{leaf}{intermediate}"
HOST_PORT, ENCRYPTED = "(?i)host:port", ("(?i)encrypted", "openssl pkey")
MATCH, TOKEN = r"\bmatch", "LEASEHOLD_TOKEN|--token"

# fmt: off
ROWS = [
    # Endpoints of nodes and stores. Nothing listens at {closed}.
    endpoints("endpoints: a final comma",                 "{address},"),
    endpoints("endpoints: empty parts and spaces",        " ,{closed}, ,\t{address} "),
    endpoints("endpoints: from an env file of Windows",   BOM + "{closed},{address}\r"),
    endpoints("endpoints: one on each line",              "{closed},\n{address}\n"),
    endpoints("endpoints: no-break spaces",               "\xa0{closed},\xa0{address}\xa0"),
    endpoints("endpoints: https and a final slash",       "https://{address}/"),
    endpoints("endpoints: HTTPS and a host in capitals",  "HTTPS://LOCALHOST:{port}"),
    endpoints("endpoints: HTTP and an underscore",        "HTTP://Lease_Hold.test:{port}/", is_plain=True),
    endpoints("endpoints: IPv6",                          "[::1]:{port}", is_plain=True),
    refused("endpoints: only commas",                                         ENDPOINTS=" , ,"),
    refused("endpoints: no port",                         HOST_PORT,          ENDPOINTS="127.0.0.1"),
    refused("endpoints: a URL without a port",            HOST_PORT,          ENDPOINTS="https://localhost"),
    refused("endpoints: port 0",                          HOST_PORT,          ENDPOINTS="{node},127.0.0.1:0"),
    refused("endpoints: port 65536",                      HOST_PORT,          ENDPOINTS="127.0.0.1:65536"),
    refused("endpoints: a path",                          HOST_PORT,          ENDPOINTS="https://{node}/v1"),
    refused("endpoints: a query",                         HOST_PORT,          ENDPOINTS="{node}?tls=true"),
    refused("endpoints: another scheme",                  HOST_PORT,          ENDPOINTS="grpc://{node}"),
    refused("endpoints: user info",                       HOST_PORT,          ENDPOINTS="https://admin:{password}@{node}"),
    refused("endpoints: a password with a comma",         HOST_PORT,          ENDPOINTS="https://admin:{password},1@{node}"),
    refused("endpoints: quotes",                          HOST_PORT,          ENDPOINTS='"{node}"'),
    refused("endpoints: separated by a space",            HOST_PORT, "comma", ENDPOINTS="{node} {closed}"),
    refused("endpoints: separated by a semicolon",        HOST_PORT, "comma", ENDPOINTS="{node};{closed}"),
    refused("endpoints: HTTPS without a CA",              "CA|TLS",           ENDPOINTS="HTTPS://{node}", is_plain=True),
    refused("endpoints: Http with a CA",                  "CA|TLS",           ENDPOINTS="Http://{node}"),
    refused("endpoints: a store with user info",          HOST_PORT,          STORE="admin:{password}@{store}", is_plain=True),
    refused("endpoints: stores separated by a space",     HOST_PORT, "comma", STORE="{store} {closed}", is_plain=True),

    # Cluster ids
    accepted("id: from an env file of Windows",           CLUSTER_ID=BOM + "{id}\r"),
    accepted("id: spaces around it",                      CLUSTER_ID=" \t{id}\xa0\n"),
    accepted("id: empty",                                 CLUSTER_ID=""),
    accepted("id: only a carriage return",                CLUSTER_ID="\r"),
    Row(Result.OTHER_CLUSTER, "id: another one, from an env file of Windows", {"CLUSTER_ID": BOM + "{other_id}\r"}, is_plain=True),
    Row(Result.OTHER_CLUSTER, "id: another one, with spaces around it",       {"CLUSTER_ID": " \t{other_id}\xa0\n"}, is_plain=True),

    # Variables that name files. The cluster is plain, so a client that ignores an empty variable would work.
    accepted("variable: paths from an env file of Windows",
             CA=File(CAS, path=BOM + "{path}\r"), CERT=File(CHAIN, path="{path}\r"), KEY=File("{key}", path=" {path}\xa0")),
    accepted("variable: a bearer file's path with a carriage return",                    BEARER_FILE=File("{bearer}", path="{path}\r")),
    refused("variable: an empty CA",                      "LEASEHOLD_CA", "empty",          CA="", is_plain=True),
    refused("variable: a CA that is a carriage return",   "LEASEHOLD_CA", "empty",          CA="\r", is_plain=True),
    refused("variable: an empty certificate",             "LEASEHOLD_CERT", "empty",        CERT="", is_plain=True),
    refused("variable: an empty key",                     "LEASEHOLD_KEY", "empty",         KEY=" ", is_plain=True),
    refused("variable: an empty bearer file",             "LEASEHOLD_BEARER_FILE", "empty", BEARER_FILE="", is_plain=True),

    # PEM files
    pem_files("pem: Notepad's byte order mark and CRLF",  lambda text: BOM + CRLF(text)),
    pem_files("pem: two such files joined",               lambda text: before_each_block(BOM)(CRLF(text))),
    pem_files("pem: Vault's fields joined, without final newlines", lambda text: text.replace("-----\n-----", 10 * "-").rstrip()),
    pem_files("pem: indented as in YAML",                 each_line("    {}\n")),
    pem_files("pem: trailing spaces and blank lines",     each_line("{} \t\n\n")),
    pem_files("pem: only carriage returns end the lines", each_line("{}\r")),
    pem_files("pem: lines of 76 characters",              wrapped(76)),
    pem_files("pem: base64 on one line",                  wrapped(10_000)),
    pem_files("pem: comments in Latin-1",                 before_each_block(f"# Issuer: {LATIN_1}\n")),
    accepted("pem: openssl x509 -text",                   CA=File("{first_ca_text}{last_ca_text}"), CERT=File("{leaf_text}{intermediate}")),
    accepted("pem: openssl pkcs12, with Bag Attributes",  CERT=File("{bags}"), KEY=File("{bags}")),
    accepted("pem: Vault's pem_bundle, cert-manager's tls-combined.pem",
             CA=File("{first_ca}{sec1}{last_ca}"), CERT=File("{sec1}" + CHAIN, str.rstrip), KEY=File("{sec1}" + CHAIN, str.rstrip)),
    accepted("pem: Vault's issuing_ca, without its root", CA=File("{first_ca}{intermediate}")),
    refused("pem: UTF-16",                                "UTF-8", "PEM", CA=File(CAS, utf16)),
    refused("pem: an appended part in UTF-16",            "UTF-8", "PEM", CA=File("{first_ca}{last_ca_utf16}")),
    refused("pem: a key in UTF-16",                       "UTF-8", "PEM", KEY=File("{key}", utf16)),
    refused("pem: DER",                                   "UTF-8", "PEM", CA=File("{der}")),
    refused("pem: PKCS#12",                               "UTF-8", "PEM", CERT=File("{pkcs12}")),
    refused("pem: an empty file",                         "PEM",          CA=File("")),
    refused("pem: the last CA is truncated",              "PEM",          CA=File(CAS, lambda text: text[:-100])),
    refused("pem: the first CA has no BEGIN line",        "PEM",          CA=File(CAS, without_line(0))),
    refused("pem: the first CA has typographic dashes",   "PEM",          CA=File(CAS, lambda text: text.replace("-----", "\u2014\u2013", 4))),
    refused("pem: the last CA lacks a line",              "PEM",          CA=File(CAS, without_line(-4))),
    refused("pem: the first CA has a damaged character",  "PEM",          CA=File(CAS, lambda text: text[:99] + "*" + text[100:])),
    refused("pem: the intermediate lacks a line",         "PEM",          CERT=File(CHAIN, without_line(-4))),
    refused("pem: a key with \\n from JSON",              "PEM",          KEY=File("{key}", each_line("{}\\n"))),
    refused("pem: only a key as the CA",                  "PEM",          CA=File("{key}")),
    refused("pem: only certificates as the key",          "PEM",          KEY=File(CHAIN)),
    refused("pem: openssl x509 -trustout",                "TRUSTED CERTIFICATE", CA=File("{first_ca}{trusted}")),
    refused("pem: PKCS#7",                                "PKCS7",               CA=File("{first_ca}{pkcs7}")),
    refused("pem: a revocation list",                     "X509 CRL",            CA=File(CAS + "{crl}")),
    refused("pem: a certificate request",                 "CERTIFICATE REQUEST", CERT=File(CHAIN + "{request}")),
    refused("pem: a public key",                          "PUBLIC KEY",          KEY=File("{key}{public_key}")),
    refused("pem: a key of OpenSSH",                      "OPENSSH PRIVATE KEY", KEY=File("{key}", lambda text: text.replace("PRIV", "OPENSSH PRIV"))),

    # Keys. {key} is P-256 in PKCS#8. cert-manager and Vault write PKCS#1 and SEC1 by default.
    accepted("key: P-256 in SEC1, after EC PARAMETERS",   KEY=File("{ecparam}")),
    accepted("key: P-384 in SEC1",                        KEY=File("{p384_sec1}"), CERT=File("{p384_leaf}{intermediate}")),
    accepted("key: P-384 in PKCS#8",                      KEY=File("{p384}"),      CERT=File("{p384_leaf}{intermediate}")),
    accepted("key: RSA in PKCS#1",                        KEY=File("{rsa_pkcs1}"), CERT=File("{rsa_leaf}{intermediate}")),
    accepted("key: RSA in PKCS#8",                        KEY=File("{rsa}"),       CERT=File("{rsa_leaf}{intermediate}")),
    accepted("key: Ed25519",                              KEY=File("{ed25519}"),   CERT=File("{ed25519_leaf}{intermediate}")),
    refused("key: P-521, which the servers cannot verify", "P-384",          KEY=File("{p521}"), CERT=File("{p521_leaf}{intermediate}")),
    refused("key: encrypted PKCS#8",                      *ENCRYPTED,        KEY=File("{encrypted}")),
    refused("key: encrypted with Proc-Type",              *ENCRYPTED,        KEY=File("{encrypted_sec1}")),
    refused("key: two keys",                              "one private key", KEY=File("{key}{rsa_pkcs1}")),
    refused("key: of another certificate",                MATCH,             KEY=File("{other_key}"), CERT=File(CHAIN)),
    refused("key: of another algorithm",                  MATCH,             KEY=File("{rsa}"), CERT=File(CHAIN)),
    refused("key: of the second certificate",             MATCH,             KEY=File("{key}"), CERT=File("{intermediate}{leaf}")),

    # Bearer files
    accepted("bearer: Notepad's byte order mark and CRLF",                   BEARER_FILE=File(BOM + "{bearer}\r\n")),
    accepted("bearer: spaces and blank lines around it",                     BEARER_FILE=File("\n \t{bearer}\xa0\n\n")),
    refused("bearer: only a byte order mark and CRLF",    "empty",             BEARER_FILE=File(BOM + "\r\n")),
    refused("bearer: UTF-16",                             "one line", "UTF-8", BEARER_FILE=File("{bearer}", utf16)),
    refused("bearer: two lines",                          "one line", "UTF-8", BEARER_FILE=File("{bearer}\n{password}\n")),
    refused("bearer: typographic quotes",                 "one line", "UTF-8", BEARER_FILE=File("\u201c{bearer}\u201d")),

    # The variables of `leasehold lock`
    accepted("token: from an env file of Windows",        TOKEN=BOM + "{token}\r", PROOF="{proof}\r"),
    accepted("token: spaces around it",                   TOKEN=" {token}\xa0\n", PROOF="\t{proof} "),
    accepted("token: a leading zero",                     TOKEN="0{token}"),
    refused("token: 0",                                   TOKEN, TOKEN="0", is_plain=True),
    refused("token: a sign",                              TOKEN, TOKEN="+{token}", is_plain=True),
    refused("token: an exponent",                         TOKEN, TOKEN="1e3", is_plain=True),
    refused("token: digits outside ASCII",                TOKEN, TOKEN="\uff14\uff12", is_plain=True),
    refused("token: 2^64",                                TOKEN, TOKEN="18446744073709551616", is_plain=True),
    refused("token: a bearer token",                      TOKEN, TOKEN="{bearer}", is_plain=True),

    # Names are exact bytes, in an acquire and in LEASEHOLD_RESOURCE. {n} makes them unique.
    accepted("name: a composed letter (NFC)",             RESOURCE="service/z\xfcrich-{n}"),
    accepted("name: a decomposed letter (NFD)",           RESOURCE="service/zu\u0308rich-{n}"),
    accepted("name: capitals and an emoji",               RESOURCE="service/Jobs-\U0001f512-{n}"),
    accepted("name: spaces around it",                    RESOURCE=" jobs/{n} ", is_plain=True),
    refused("name: Latin-1",                              RESOURCE=LATIN_1 + "-{n}", is_plain=True),
    Row(Result.EXACT_OR_REFUSED, "name: outside ASCII, in the locale of cron", {"RESOURCE": "imports/z\xfcrich-{n}"}, is_plain=True, locale="POSIX"),
]
# fmt: on
