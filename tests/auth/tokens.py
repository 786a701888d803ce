"""Prints keys, and tokens made by PyJWT, as one JSON object."""

import hmac
import json
import time

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.utils import base64url_encode

KEYS = dict.fromkeys(["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"], rsa.generate_private_key(65537, 2048)) | {
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "ES384": ec.generate_private_key(ec.SECP384R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}
GRANTS = {"publish": True, "read": True, "command": True, "inspect": True, "tenant": "t"}
NOW = int(time.time())
CLAIMS = {"iss": "issuer", "aud": ["other", "relay"], "sub": "ann", "exp": NOW + 3600, "aep": GRANTS}


def token(alg="RS256", kid=None, key=None, **changes):
    claims = {name: value for name, value in (CLAIMS | changes).items() if value is not None}
    return jwt.encode(claims, key or KEYS.get(alg), alg, {"kid": kid or alg})


def pem(alg):
    return KEYS[alg].public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def jwk(alg):
    return jwt.get_algorithm_by_name(alg).to_jwk(KEYS[alg].public_key(), as_dict=True) | {"kid": alg, "alg": alg}


# PyJWT refuses to use a public key as an HMAC secret.
message = token("HS256", "RS256", "x" * 32).rpartition(".")[0].encode()
confused = message + b"." + base64url_encode(hmac.digest(pem("RS256"), message, "sha256"))
stranger = ec.generate_private_key(ec.SECP256R1())
invalid = {
    "no token": "",
    "expired": token(exp=NOW - 1),
    "no expiry": token(exp=None),
    "not valid yet": token(nbf=NOW + 1800),
    "wrong issuer": token(iss="other"),
    "no issuer": token(iss=None),
    "wrong audience": token(aud="other"),
    "no audience": token(aud=None),
    "alg none": token("none", "RS256"),
    "HS256 with the public key": confused.decode(),
    "another algorithm than the key's": token("PS256", "RS256"),
    "unknown key": token("ES256", "stranger", stranger),
    "revoked sub": token(sub="gone"),
    "revoked jti": token(jti="gone"),
}
altered = {alg: token(alg, sub="bob").rpartition(".")[0] + "." + token(alg).rpartition(".")[2] for alg in KEYS}
output = {
    "pem": b"".join(map(pem, ["RS256", "ES256", "ES384", "EdDSA"])).decode(),
    "jwk": {alg: jwk(alg) for alg in KEYS},
    "valid": {alg: token(alg) for alg in KEYS},
    "altered": altered,
    "invalid": invalid,
    "narrow": token(aep={}, sub=None),
}
print(json.dumps(output))
