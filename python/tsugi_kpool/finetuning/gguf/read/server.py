"""Ask Ollama's server about a model, at the address that Ollama's own client would use."""

import http.client
import json
import os
import urllib.error
import urllib.parse
import urllib.request

_PORTS = {"": 11434, "http": 80, "https": 443}
#: The addresses on which a server listens to all interfaces, which are no destinations on Windows.
_LOOPBACKS = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}
_TIMEOUT_S = 10


class ServerError(Exception):
    """The server gave no model."""


class UnknownModel(ServerError):
    """The server answers, and does not have the model."""


def server_url() -> str:
    """``OLLAMA_HOST`` may lack the scheme, the host or the port."""
    given = os.environ.get("OLLAMA_HOST", "").strip("\"' ")
    try:
        parts = urllib.parse.urlsplit(given if "://" in given else f"//{'[::]' if given == '::' else given}")
        port = parts.port or _PORTS[parts.scheme]
    except (ValueError, KeyError):
        raise ServerError(f"OLLAMA_HOST is {given!r}, which is no address of a server") from None

    host = _LOOPBACKS.get(parts.hostname or "", parts.hostname or "")
    host = f"[{host}]" if ":" in host else host
    return f"{parts.scheme or 'http'}://{host}:{port}{parts.path.rstrip('/')}"


def show(name: str) -> dict[str, object]:
    """Return the reply of ``/api/show``. Only a server that shares our files is of use, so no proxy is asked."""
    url = server_url()
    request = urllib.request.Request(f"{url}/api/show", json.dumps({"model": name}).encode())
    request.add_header("Content-Type", "application/json")
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=_TIMEOUT_S) as reply:
            return dict(json.load(reply))
    except urllib.error.HTTPError as error:
        error.close()
        if error.code == http.HTTPStatus.NOT_FOUND:
            raise UnknownModel(f"the server at {url} does not have it") from error
        raise ServerError(f"the server at {url} answers with the status {error.code}") from error
    except (OSError, ValueError, TypeError, http.client.HTTPException) as error:
        raise ServerError(f"no server of Ollama answers at {url}") from error
