"""Checks that no exception's text leaves `docs/examples/chat/agent.py` in a chunk, and that its log has that text."""

import json
import os
import sys
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from pathlib import Path
from typing import Any

from fastapi.testclient import TestClient
from pydantic_ai.exceptions import ModelRetry, ToolFailed

SECRET = "sk-test-4f9a"
ANSWER_ERROR = ("error", "The answer has failed.")
TOOL_ERROR = "The tool call ended with an error."
EXCEPTIONS = {"crash": RuntimeError, "retry": ModelRetry, "failure": ToolFailed}


class Provider(BaseHTTPRequestHandler):
    """A model with an OpenAI-compatible API. The last message decides how it fails."""

    def do_POST(self) -> None:
        last = json.loads(self.rfile.read(int(self.headers["content-length"])))["messages"][-1]
        request = last["content"] if last["role"] == "user" else "result"
        error = json.dumps({"error": {"message": f"Incorrect API key provided: {SECRET}"}})
        self.send_response(401 if request == "refuse" else 200)
        self.end_headers()

        if request == "refuse":
            self.wfile.write(error.encode())
        elif request == "break off":
            self.send_delta({"content": "Hello"})
            self.wfile.write(f"data: {error}\n\n".encode())
        elif request == "result":
            self.send_delta({"content": "Sorry"}, "stop")
        else:
            function = {"name": "look_up", "arguments": request}
            self.send_delta({"tool_calls": [{"index": 0, "id": "c1", "function": function}]}, "tool_calls")

    def send_delta(self, delta: dict[str, Any], finish_reason: str | None = None) -> None:
        choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
        chunk = {"id": "1", "object": "chat.completion.chunk", "created": 1, "model": "test", "choices": [choice]}
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())


def look_up(exception: str) -> str:
    """Raises the named exception."""
    raise EXCEPTIONS[exception](f"the database has refused {SECRET}")


class ErrorTexts(unittest.TestCase):
    client: TestClient

    @classmethod
    def setUpClass(cls) -> None:
        provider = ThreadingHTTPServer(("127.0.0.1", 0), Provider)
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        os.environ.update(MODEL="test", MODEL_URL=f"http://127.0.0.1:{provider.server_port}/v1", MODEL_KEY=SECRET)
        sys.path.insert(0, str(Path(__file__).parents[2] / "docs/examples/chat"))
        example = import_module("agent")
        example.agent.tool_plain(look_up)
        cls.client = cls.enterClassContext(TestClient(example.app))

    def test_each_error_is_logged_and_the_user_gets_a_fixed_text(self) -> None:
        cases = [
            ("refuse", SECRET, [ANSWER_ERROR]),
            ("break off", SECRET, [ANSWER_ERROR]),
            ('{"exception": "crash"}', SECRET, [("tool-output-error", TOOL_ERROR), ANSWER_ERROR]),
            ('{"exception": "retry"}', SECRET, [("tool-output-error", TOOL_ERROR)]),
            ('{"exception": "failure"}', SECRET, [("tool-output-error", TOOL_ERROR)]),
            ("{}", "Field required", [("tool-input-error", TOOL_ERROR)]),
        ]
        for question, cause, errors in cases:
            with self.subTest(question), self.assertLogs(level="ERROR") as log:
                message = {"id": "q1", "role": "user", "parts": [{"type": "text", "text": question}]}
                body = {"id": "chat", "trigger": "submit-message", "messages": [message]}
                response = self.client.post("/chat", json=body).text
                lines = [line.removeprefix("data: ") for line in response.splitlines() if line.startswith("data: {")]
                chunks = [json.loads(line) for line in lines]

                self.assertNotIn(cause, response)
                self.assertEqual([(one["type"], one["errorText"]) for one in chunks if "errorText" in one], errors)
                self.assertIn(cause, "".join(log.output))


if __name__ == "__main__":
    unittest.main()
