"""A Pydantic AI agent that answers the chat. It trusts its caller, so only the chat's server may reach it."""

import os

from fastapi import FastAPI, Request, Response
from pydantic_ai import Agent, DeferredToolRequests
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

provider = OpenAIProvider(base_url=os.environ["MODEL_URL"], api_key=os.environ.get("MODEL_KEY", "none"))
model = OpenAIChatModel(os.environ["MODEL"], provider=provider)
agent = Agent(model, output_type=[str, DeferredToolRequests])
app = FastAPI()


@agent.tool_plain(requires_approval=True)
def refund(order: str, euros: int) -> str:
    """Refunds an order."""
    print(f"refund: {euros} euros for order {order}", flush=True)
    return "refunded"


@app.post("/chat")
async def chat(request: Request) -> Response:
    return await VercelAIAdapter.dispatch_request(request, agent=agent, sdk_version=7)
