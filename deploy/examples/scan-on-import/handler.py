"""Starts a scan of each image that a pull imports.

Scan on push already does that. Use a handler like this one for a decision of your own, such as scanning only some
tags. It is the target of an EventBridge rule; docs/events.md shows how to create that.

It reads the API key of the rule's connection from HANDLER_KEY, and listens on 127.0.0.1 at the port in PORT. boto3
finds the registry through AWS_ENDPOINT_URL, and needs keys with the permission ecr:StartImageScan.
"""

import hmac
import json
import os
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import boto3
from botocore.exceptions import BotoCoreError, ClientError

MAX_EVENT_BYTES = 256 * 1024
KEY = os.environ["HANDLER_KEY"].encode()
ECR = boto3.client("ecr")

# The image was already scanned today, is not a container image, or is gone. Repeating the event would not help.
FINAL_ERRORS = {
    "LimitExceededException",
    "UnsupportedImageTypeException",
    "ImageNotFoundException",
    "RepositoryNotFoundException",
}


def handle(event: dict[str, Any]) -> None:
    """Starts the scan of the event's image. Events can arrive twice, which the daily limit makes harmless."""
    detail = event["detail"]
    if event["detail-type"] != "ECR Pull Through Cache Action" or detail["sync-status"] != "SUCCESS":
        return
    try:
        ECR.start_image_scan(repositoryName=detail["repository-name"], imageId={"imageDigest": detail["image-digest"]})
    except ClientError as error:
        if error.response["Error"]["Code"] not in FINAL_ERRORS:
            raise


class Handler(BaseHTTPRequestHandler):
    timeout = 10

    def do_POST(self) -> None:
        self.send_response(self.receive())
        self.send_header("Content-Length", "0")
        self.end_headers()

    def receive(self) -> HTTPStatus:
        if not hmac.compare_digest(self.headers.get("X-Api-Key", "").encode(), KEY):
            return HTTPStatus.UNAUTHORIZED
        try:
            length = int(self.headers.get("Content-Length", ""))
            if not 0 <= length <= MAX_EVENT_BYTES:
                return HTTPStatus.REQUEST_ENTITY_TOO_LARGE
            handle(json.loads(self.rfile.read(length)))
        except (BotoCoreError, ClientError) as error:
            # The registry sends the event again after any status other than 2xx.
            self.log_error("failed to start a scan: %s", error)
            return HTTPStatus.BAD_GATEWAY
        except (ValueError, KeyError, TypeError):
            return HTTPStatus.BAD_REQUEST
        return HTTPStatus.OK


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "8080"))), Handler).serve_forever()
