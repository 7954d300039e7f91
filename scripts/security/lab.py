"""Test fixtures: a broker with every listener type, trusted and untrusted keys, and a client that can misbehave."""

import base64
import datetime
import hashlib
import hmac
import ipaddress
import json
import os
import ssl
import struct
import time
from pathlib import Path

import wire
from brokers import Broker, free_port
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

PEM = serialization.Encoding.PEM
MEMORY = 512 << 20
PASSWORDS = {"admin": "Admin-Secret-1", "alice": "Alice-Secret-2"}
METRICS_TOKEN, KEY_PASSWORD, TOKEN_KEY = "Metrics-Secret-34567", "Key-Secret-4", "Token-Secret-5"


def b64(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Certificate:
    """A certificate and its key, stored as NAME.pem in `folder`. Self-signed if there is no issuer."""

    def __init__(
        self,
        folder,
        name,
        issuer=None,
        ca=False,
        days=(-1, 30),
        usage=None,
        subject=None,
        key=None,
        password=None,
        more=(),
    ):
        self.key, self.path = key or ec.generate_private_key(ec.SECP256R1()), str(folder / f"{name}.pem")
        self.subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject or name)])
        signer, now = issuer or self, datetime.datetime.now(datetime.UTC)
        begin, end = (now + datetime.timedelta(days=day) for day in days)
        builder = x509.CertificateBuilder(
            signer.subject, self.subject, self.key.public_key(), x509.random_serial_number(), begin, end
        )
        builder = builder.add_extension(x509.BasicConstraints(ca, None), True)
        builder = builder.add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False
        )
        if usage:
            builder = builder.add_extension(x509.ExtendedKeyUsage([getattr(ExtendedKeyUsageOID, usage)]), False)
        self.certificate = builder.sign(signer.key, hashes.SHA256())
        self.pem = self.certificate.public_bytes(PEM)
        lock = serialization.BestAvailableEncryption(password.encode()) if password else serialization.NoEncryption()
        key = self.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, lock)
        Path(self.path).write_bytes(key + self.pem + b"".join(other.pem for other in more))


class Issuer:
    """An OAuth token issuer. It publishes the keys `rsa`, `ec` and `ed`, and the undersized key `weak`."""

    def __init__(self, path):
        self.keys = {"rsa": rsa.generate_private_key(65537, 2048), "ec": ec.generate_private_key(ec.SECP256R1()),
                     "ed": ed25519.Ed25519PrivateKey.generate(), "weak": rsa.generate_private_key(65537, 1024)}
        published = [self.jwk(name) for name in self.keys] + [{"kty": "oct", "kid": "shared", "k": b64(b"k" * 32)}]
        path.write_text(json.dumps({"keys": published}))
        self.keys["own"] = rsa.generate_private_key(65537, 2048)

    def jwk(self, name):
        public = self.keys[name].public_key()
        if name == "ed":
            return {"kty": "OKP", "crv": "Ed25519", "kid": name, "x": b64(public.public_bytes_raw())}
        numbers = public.public_numbers()
        if name == "ec":
            return {
                "kty": "EC",
                "crv": "P-256",
                "kid": name,
                "x": b64(numbers.x.to_bytes(32, "big")),
                "y": b64(numbers.y.to_bytes(32, "big")),
            }
        return {
            "kty": "RSA",
            "kid": name,
            "alg": "RS256",
            "n": b64(numbers.n.to_bytes(public.key_size // 8, "big")),
            "e": "AQAB",
        }

    def token(self, key="rsa", alg=None, header=(), sign=None, **claims):
        """Builds a signed token. Claims and header fields set to None are omitted."""
        now, alg = int(time.time()), alg or {"ec": "ES256", "ed": "EdDSA"}.get(key, "RS256")
        claims = {"sub": "alice", "iss": "issuer", "aud": "corelog", "iat": now - 5, "exp": now + 300, **claims}
        parts = ({"alg": alg, "kid": key, **dict(header)}, claims)
        signed = ".".join(b64(json.dumps({k: v for k, v in part.items() if v is not None}).encode()) for part in parts)
        return f"{signed}.{b64((sign or self.signer(key, alg))(signed.encode()))}"

    def signer(self, name, alg):
        key = self.keys[name]
        if name == "ec":
            return lambda data: b"".join(
                n.to_bytes(32, "big") for n in utils.decode_dss_signature(key.sign(data, ec.ECDSA(hashes.SHA256())))
            )
        return (
            key.sign
            if name == "ed"
            else lambda data: key.sign(data, padding.PKCS1v15(), getattr(hashes, f"SHA{alg[2:]}")())
        )


class Lab(Broker):
    """A one-node cluster. The PLAINTEXT listener is for test setup: ANONYMOUS has all permissions there."""

    def __init__(self, folder):
        self.folder, self.ca = folder, Certificate(folder, "ca", ca=True)
        (folder / "trusted.pem").write_bytes(self.ca.pem)
        self.server = Certificate(folder, "server", self.ca, password=KEY_PASSWORD)
        self.issuer = Issuer(folder / "jwks.json")
        self.ports = {name: free_port() for name in ("PLAINTEXT", "SSL", "SASL_SSL", "SASL_PLAINTEXT", "nodes", "http")}
        (folder / "users").write_text("".join(f"{name}={password}\n" for name, password in PASSWORDS.items()))
        (folder / "metrics").write_text(METRICS_TOKEN)
        (folder / "secret").write_text(b64(os.urandom(32)))
        users = " ".join(f'user_{name}="{password}"' for name, password in PASSWORDS.items())
        settings = {
            "listeners": ",".join(f"{name}://127.0.0.1:{port}" for name, port in self.ports.items() if name.isupper()),
            "ssl.key.password": "${env:KEY_PASSWORD}",
            "ssl.principal.mapping.rules": "RULE:^CN=(.*)$/$1/",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,OAUTHBEARER",
            "sasl.jaas.config": f"PlainLoginModule required {users};",
            "sasl.oauthbearer.jwks.endpoint.url": f"file:{folder}/jwks.json",
            "sasl.oauthbearer.expected.issuer": "issuer",
            "sasl.oauthbearer.expected.audience": "corelog",
            "delegation.token.secret.key": TOKEN_KEY,
            "connections.max.reauth.ms": 60000,
            "socket.connection.setup.timeout.ms": 4000,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS;User:admin",
        }
        (folder / "server.properties").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        flags = (
            f"--config server.properties --data-dir data --memory {MEMORY} --journal 64MiB "
            "--tls-cert server.pem --tls-ca trusted.pem "
            f"--scram-users users --http 127.0.0.1:{self.ports['http']} --metrics-auth metrics --audit-log audit "
            f"--controllers 1@127.0.0.1:{self.ports['nodes']} --cluster-secret secret"
        )
        environment = {**os.environ, "KEY_PASSWORD": KEY_PASSWORD, "CORELOG_LOG": "debug"}
        super().__init__([os.environ["BROKER"], *flags.split()], folder / "log", cwd=folder, env=environment)
        self.start().wait_until_started()
        self.operator = self.connect("PLAINTEXT")
        assert self.operator.is_served()

    def text(self, name):
        return (self.folder / name).read_text()

    def held(self):
        """Returns the memory in MiB and the number of descriptors."""
        return int(self.memory()), self.descriptors()

    def forget_peak(self):
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")

    def sockets(self):
        """Counts only sockets, because the number of open files varies on its own."""
        return sum("socket:" in os.path.realpath(path) for path in Path(f"/proc/{self.process.pid}/fd").iterdir())

    def context(self, certificate=None, maximum=None):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.folder / "trusted.pem")
        context.maximum_version = maximum or context.maximum_version
        if certificate:
            context.load_cert_chain(certificate.path)
        return context

    def connect(self, listener="SASL_SSL", context=None, bare=False, session=None):
        client = Client(self.ports[listener], timeout=20)
        if listener.endswith("SSL") and not bare or context:
            client.socket = (context or self.context()).wrap_socket(
                client.socket, server_hostname="127.0.0.1", session=session
            )
        return client

    def user(self, name):
        client = self.connect()
        assert client.plain(name, PASSWORDS[name]) == 0
        return client


class Client(wire.Client):
    def raw(self, data):
        self.socket.sendall(data)
        return self

    def handshake(self, mechanism, version=1):
        return self.request("SaslHandshake", version, {"Mechanism": mechanism})["ErrorCode"]

    def token(self, data):
        """Returns the error code and stores the full response in `last`."""
        self.last = self.request("SaslAuthenticate", 2, {"AuthBytes": data})
        return self.last["ErrorCode"]

    def begin(self, mechanism, data):
        return self.handshake(mechanism) or self.token(data)

    def plain(self, name, password):
        return self.begin("PLAIN", f"\0{name}\0{password}".encode())

    def bearer(self, token):
        return self.begin("OAUTHBEARER", f"n,,\1auth=Bearer {token}\1\1".encode()) or (
            self.token(b"\1") if self.last["AuthBytes"] else 0
        )

    def scram_last(self, name, password, extension=""):
        """Obtains the server's challenge and returns the client's final message."""
        first = f"n={name},r=nonce{extension}"
        assert self.begin("SCRAM-SHA-256", f"n,,{first}".encode()) == 0
        challenge = self.last["AuthBytes"].decode()
        reported = dict(part.split("=", 1) for part in challenge.split(","))
        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(reported["s"]), int(reported["i"]))
        key, signed = hmac.digest(salted, b"Client Key", "sha256"), f"c=biws,r={reported['r']}"
        signature = hmac.digest(hashlib.sha256(key).digest(), f"{first},{challenge},{signed}".encode(), "sha256")
        proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
        return f"{signed},p={base64.b64encode(proof).decode()}".encode()

    def scram(self, *credentials):
        return self.token(self.scram_last(*credentials))

    def is_served(self):
        try:
            return bool(self.request("Metadata", 9, {"Topics": []})["Brokers"])
        except (EOFError, ConnectionError, ssl.SSLError):
            return False

    def end(self):
        """Waits for the broker to close the connection, without sending anything."""
        while self.socket.recv(1 << 16):
            pass
        raise EOFError


def frame(data):
    return struct.pack(">i", len(data)) + data
