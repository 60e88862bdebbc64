"""Runs aiohttp applications for untrusted clients, without reading a request body before its headers are checked."""

import logging
from collections.abc import AsyncIterator
from typing import Any

from aiohttp import web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import HttpProcessingError

from p2pfl.network.http.websockets import hide_lost_connection_warnings
from p2pfl.network.limits import TransportLimits

SHUTDOWN_TIMEOUT_S = 0.25  # time allowed for open requests to finish when the server shuts down


class WebRunner(web.AppRunner):
    """An aiohttp runner that responds with 404 to a request whose host cannot be decoded.

    An example is `GET http://xn--/`. By default, aiohttp raises an exception for such a request before any middleware
    runs, prints a traceback and never responds.
    """

    async def setup(self) -> None:
        await super().setup()
        assert self.server is not None  # set by the base class
        make_request = self.server.request_factory

        def make_request_with_fallback(message: RawRequestMessage, *args: Any) -> web.BaseRequest:
            try:
                return make_request(message, *args)
            except UnicodeError:
                # matches no route
                return make_request(message._replace(path="/", url=message.url.build(path="/")), *args)

        self.server.request_factory = make_request_with_fallback


def create_runner(
    app: web.Application, logger_name: str, limits: TransportLimits, keep_s: float = 0.0
) -> web.AppRunner:
    """Create an aiohttp runner for a web application that is exposed to untrusted clients.

    Args:
        logger_name: Name of the logger for server errors. Malformed requests are not logged.
        keep_s: Time for which a connection stays open between requests, if longer than `limits.idle_s`.
    """

    async def while_serving(_: web.Application) -> AsyncIterator[None]:
        with hide_lost_connection_warnings():
            yield

    app.cleanup_ctx.append(while_serving)
    logger = logging.getLogger(logger_name)
    logger.addFilter(should_log_record)
    return WebRunner(
        app,
        access_log=None,
        logger=logger,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        keepalive_timeout=max(limits.idle_s, keep_s),
        auto_decompress=False,  # otherwise a body would be decompressed before its headers are checked
        lingering_time=0,  # otherwise the server would keep reading a rejected body for ten seconds
    )


def should_log_record(record: logging.LogRecord) -> bool:
    """Return whether a log record should be kept, which is the case unless it reports a malformed HTTP request."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))
