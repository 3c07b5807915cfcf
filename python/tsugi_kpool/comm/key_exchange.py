"""Sends a secret to another process over a channel that others can read, with X25519, HKDF-SHA256 and AES-256-GCM.

The public keys are not authenticated, so this does not protect against anyone who can also write to the channel.
"""

import functools
import secrets

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

_NONCE_BYTES = 12


def public_key() -> str:
    """Return this process's public key in hexadecimal digits."""
    return _private_key().public_key().public_bytes(Encoding.Raw, PublicFormat.Raw).hex()


def encrypt(secret: str, recipient: str) -> str:
    """Return a message that only this process and the one with the public key ``recipient`` can read."""
    nonce = secrets.token_bytes(_NONCE_BYTES)
    cipher = _cipher(recipient, public_key() + recipient)
    return (nonce + cipher.encrypt(nonce, secret.encode(), None)).hex()


def decrypt(message: str, sender: str) -> str:
    """Return the secret in a message from the process with the public key ``sender``.

    Raises:
        ValueError: If the message is damaged, or belongs to other keys.
    """
    data = bytes.fromhex(message)
    cipher = _cipher(sender, sender + public_key())
    try:
        return cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None).decode()
    except InvalidTag:
        raise ValueError("the key that this process received is damaged, or is meant for another process") from None


@functools.cache  # a rank that retries a rendezvous must have the key that the others have already read
def _private_key() -> X25519PrivateKey:
    return X25519PrivateKey.generate()


def _cipher(peer: str, direction: str) -> AESGCM:
    shared = _private_key().exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(peer)))
    return AESGCM(HKDF(hashes.SHA256(), 32, None, f"tsugi-kpool key exchange {direction}".encode()).derive(shared))
