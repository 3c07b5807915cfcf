"""A client that reads next-token log-probabilities and answers from an OpenAI-compatible server."""

import contextlib
import http.client
import ipaddress
import itertools
import json
import os
import urllib.error
import urllib.request
from collections.abc import Collection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ..data.tokens.templates import NO_THINKING, THINKING
from .common import CommandError, first_line

#: For each prompt, the log-probabilities of the top tokens. A token is given by its ID or its text.
TopLogprobs = list[dict[int | str, float]]

#: Request formats, best first. vLLM allows 20 log-probabilities and can return token IDs; OpenAI's API allows 5 and rejects
#: unknown fields.
FORMATS: list[tuple[int, dict[str, Any]]] = [*itertools.product((20, 5), ({"return_tokens_as_token_ids": True}, {}))]
MIN_LOGPROBS = 2
#: The servers that pass a request's variables to the chat template, by the owner that they report for a model.
_WITH_TEMPLATE_VARIABLES = ("vllm", "sglang", "llamacpp")
TIMEOUT_S = 600
URL_HINT = "--against takes the base URL of an OpenAI-compatible server, such as http://127.0.0.1:8000"


class NotFoundError(CommandError):
    """The server has no such endpoint, model or adapter."""


class BadRequestError(CommandError):
    """The server rejected the request."""


class _SameOriginRedirects(urllib.request.HTTPRedirectHandler):
    """Follows only same-origin GETs. urllib would forward the API key to any origin, and turn a POST into a GET."""

    def redirect_request(self, req: Any, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Any:
        if req.get_method() == "GET" and urlsplit(newurl)[:2] == urlsplit(req.full_url)[:2]:
            return super().redirect_request(req, fp, code, msg, headers, newurl)
        fp.close()
        raise CommandError(f"{req.full_url} redirects to {newurl}. If you trust that server, pass its URL to --against")


def open_url(request: urllib.request.Request, timeout: float) -> Any:
    """Like ``urlopen``, but without cross-origin redirects, and without a proxy for this machine."""
    host = urlsplit(request.full_url).hostname or ""
    try:
        address = ipaddress.ip_address(host)
        is_local = address.is_loopback or address.is_unspecified
    except ValueError:
        is_local = host == "localhost"
    proxies = urllib.request.ProxyHandler({} if is_local else None)
    return urllib.request.build_opener(proxies, _SameOriginRedirects).open(request, timeout=timeout)


class Client:
    """Selects adapters as the server expects: by model name (vLLM), as BASE:ADAPTER (SGLang), or by ID (llama.cpp)."""

    def __init__(self, url: str, base: str, adapters: Collection[str] = ()):
        self.url, self.formats = url.rstrip("/").removesuffix("/v1"), FORMATS
        self.models = self._list_models()
        self.is_sglang = any(model.get("owned_by") == "sglang" for model in self.models.values())
        names = [name for name in self.models if name not in adapters]
        names.sort(key=lambda name: bool(self.models[name].get("parent")))  # other users' adapters last
        self.base = next((name for name in names if Path(name).name == Path(base).name), names[0] if names else base)
        self.llama_ids: dict[str, int] | None = None
        with contextlib.suppress(CommandError, TypeError, KeyError):
            self.llama_ids = {Path(each["path"]).stem: each["id"] for each in self._request("/lora-adapters")}

    def complete(self, texts: list[str], adapter: str | None = None) -> TopLogprobs:
        """Return the top next tokens after each text.

        Raises:
            NotFoundError: the server has not loaded ``adapter``.
        """
        try:
            replies = [self._generate("/v1/completions", "logprobs", adapter, {"prompt": text}) for text in texts]
        except (BadRequestError, NotFoundError) as error:
            if adapter is not None:  # not all servers answer an unknown name with 404
                raise NotFoundError(str(error)) from error
            raise CommandError(f"{error} (requested model: {self.base}). {URL_HINT}") from error
        found = list(map(self._parse, replies))
        count = max(map(len, found))  # llama.cpp returns none where the top token is part of a UTF-8 character
        if count == 0:
            raise CommandError(
                f"{self.url} returns no log-probabilities on /v1/completions, so it cannot be verified (TGI and Ollama never do)"
            )
        if count < MIN_LOGPROBS:
            raise CommandError(
                f"{self.url} returned {count} of {self.formats[0][0]} log-probabilities, and at least {MIN_LOGPROBS} are "
                "needed. Raise the server's limit (vLLM: --max-logprobs)"
            )
        return found

    def chat(self, chats: list[list[dict[str, str]]]) -> tuple[TopLogprobs, list[int | None]]:
        """Return the base model's top first tokens in reply to each chat, and the prompt lengths if they are reported."""
        bodies = [{"messages": chat, "logprobs": True} for chat in chats]
        replies = [self._generate("/v1/chat/completions", "top_logprobs", None, body) for body in bodies]
        return list(map(self._parse, replies)), [(reply.get("usage") or {}).get("prompt_tokens") for reply in replies]

    def reply(
        self, model: str, messages: list[dict[str, Any]], tools: Any, most: int, thinks: bool | None = None
    ) -> dict[str, Any]:
        """Return the message with which ``model`` answers a chat under greedy decoding."""
        body = {"model": model, "messages": messages, "temperature": 0} | ({"tools": tools} if tools else {})
        if thinks is not None:
            body["chat_template_kwargs"] = THINKING if thinks else NO_THINKING
        if thinks is False and self.models.get(model, {}).get("owned_by") not in _WITH_TEMPLATE_VARIABLES:
            body["reasoning_effort"] = "none"  # Ollama ignores the template's variables
        if self.models.get(model, {}).get("owned_by") == "vllm":  # it takes a default from the generation config
            body["repetition_penalty"] = 1.0
        try:
            response = self._request("/v1/chat/completions", body | {"max_tokens": most})
        except BadRequestError:  # vLLM refuses a limit beyond its context, which then is the limit
            response = self._request("/v1/chat/completions", body)
        try:
            return dict(response["choices"][0]["message"])
        except (TypeError, KeyError, IndexError, ValueError) as error:
            raise CommandError(f"{self.url} returned a response that is not in OpenAI's format: {error!r}") from error

    def _generate(self, path: str, field: str, adapter: str | None, body: dict[str, Any]) -> Any:
        """Request one token with log-probabilities, in the best of ``FORMATS`` that the server accepts."""
        body = {"max_tokens": 1, "temperature": 0} | self._select(adapter) | body
        formats = self.formats
        while True:
            count, extra = formats[0]
            try:
                reply = self._request(path, body | extra | {field: count})
            except BadRequestError:
                if adapter is not None or len(formats) == 1:
                    raise
                formats = formats[1:]
            else:
                self.formats = formats
                return reply

    def _select(self, adapter: str | None) -> dict[str, Any]:
        """Return the request fields that select an adapter, or the base model."""
        known = self.models if self.is_sglang else self.llama_ids
        if adapter is not None and known is not None and adapter not in known:
            raise NotFoundError(f"{adapter} is not in the server's list")
        if self.is_sglang:  # it serves the base model for any name without a colon
            base = self.base.replace(":", "_")
            return {"model": base if adapter is None else f"{base}:{adapter}"}
        if self.llama_ids is None:
            return {"model": adapter or self.base}
        scales = [{"id": i, "scale": float(name == adapter)} for name, i in self.llama_ids.items()]
        return {"model": self.base, "lora": scales, "cache_prompt": False}  # its prompt cache ignores adapters

    def _list_models(self) -> dict[str, dict[str, Any]]:
        """Return the entries on all pages of ``/v1/models``, by name."""
        models: dict[str, dict[str, Any]] = {}
        query = ""
        while True:
            try:
                page = self._request(f"/v1/models{query}")
                new = {str(each["id"]): each for each in page["data"] or () if str(each["id"]) not in models}
            except NotFoundError:  # not all servers list their models
                return models
            except (TypeError, KeyError) as error:
                raise CommandError(f"{self.url}/v1/models did not return a list of models. {URL_HINT}") from error
            models |= new
            if not (new and page.get("has_more")):
                return models
            query = f"?after={list(new)[-1]}"

    def _request(self, path: str, body: dict[str, Any] | None = None) -> Any:
        url, headers = self.url + path, {"Content-Type": "application/json"}
        if key := os.environ.get("OPENAI_API_KEY", "").strip():
            headers["Authorization"] = f"Bearer {key}"
        data = None if body is None else json.dumps(body).encode()
        try:
            with open_url(urllib.request.Request(url, data, headers), TIMEOUT_S) as reply:
                text = reply.read().decode(errors="replace")
        except urllib.error.HTTPError as error:
            kind = {400: BadRequestError, 404: NotFoundError, 422: BadRequestError}.get(error.code, CommandError)
            hint = ". Check OPENAI_API_KEY" if error.code in (401, 403) else ""
            message = _error_message(error.read().decode(errors="replace"))
            raise kind(f"{url} returned status {error.code}: {message}{hint}") from error
        except (OSError, ValueError, http.client.HTTPException) as error:
            reason = getattr(error, "reason", None) or first_line(error)
            raise CommandError(f"{self.url} did not respond: {reason}") from error
        try:
            return json.loads(text)
        except ValueError:
            what = "a web page" if "<html" in text.lower() else "invalid JSON"
            raise CommandError(f"{url} returned {what}. {URL_HINT}") from None

    def _parse(self, reply: Any) -> dict[int | str, float]:
        """Parse OpenAI's completions format or its chat format, which llama.cpp uses for both endpoints."""
        try:
            logprobs = reply["choices"][0].get("logprobs") or {}
            if logprobs.get("content"):
                top = {t.get("id", t["token"]): t["logprob"] for t in logprobs["content"][0]["top_logprobs"]}
            else:
                top = (logprobs.get("top_logprobs") or [{}])[0]
            return {_token(token): float(value) for token, value in top.items()}
        except (TypeError, KeyError, IndexError, AttributeError, ValueError) as error:
            raise CommandError(f"{self.url} returned a response that is not in OpenAI's format: {error!r}") from error


def _token(token: int | str) -> int | str:
    """Convert vLLM's ``token_id:N`` to N."""
    return int(token.partition(":")[2]) if isinstance(token, str) and token.startswith("token_id:") else token


def _error_message(text: str) -> str:
    try:
        body = json.loads(text)
        error = body.get("error", body)
        text = str(error.get("message", error.get("detail", error)) if isinstance(error, dict) else error)
    except (ValueError, AttributeError):
        text = "a web page" if "<html" in text.lower() else text
    return " ".join(text.split())[:300] or "no message"
