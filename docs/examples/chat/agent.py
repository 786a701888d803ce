"""A Pydantic AI agent that answers the chat. It trusts its caller, so only the chat's server may reach it."""

import logging
import os
from collections.abc import AsyncIterator

from fastapi import FastAPI, Request, Response
from fastapi.responses import StreamingResponse
from pydantic_ai import Agent, DeferredToolRequests
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.ui.vercel_ai import VercelAIAdapter
from pydantic_ai.ui.vercel_ai.response_types import BaseChunk

provider = OpenAIProvider(base_url=os.environ["MODEL_URL"], api_key=os.environ.get("MODEL_KEY", "none"))
model = OpenAIChatModel(os.environ["MODEL"], provider=provider)
agent = Agent(model, output_type=[str, DeferredToolRequests])
app = FastAPI()


@agent.tool_plain(requires_approval=True)
def refund(order: str, euros: int) -> str:
    """Refunds an order."""
    print(f"refund: {euros} euros for order {order}", flush=True)
    return "refunded"


async def hide_errors(chunks: AsyncIterator[BaseChunk]) -> AsyncIterator[BaseChunk]:
    """Logs each error's text, and replaces it. Users see that text, and an exception can quote a key or an address."""
    async for chunk in chunks:
        if hasattr(chunk, "error_text"):
            logging.error("%s", chunk.error_text)
            is_tool_error = hasattr(chunk, "tool_call_id")
            chunk.error_text = "The tool call ended with an error." if is_tool_error else "The answer has failed."
        yield chunk


class ChatAdapter(VercelAIAdapter):
    """Sends the agent's answer without the texts of its errors."""

    def streaming_response(self, stream: AsyncIterator[BaseChunk]) -> StreamingResponse:
        return super().streaming_response(hide_errors(stream))


@app.post("/chat")
async def chat(request: Request) -> Response:
    return await ChatAdapter.dispatch_request(request, agent=agent, sdk_version=7)
