"""The service `stock`: a Flask application that calls `shop` with httpx. See README.md."""

import os

import httpx
from flask import Flask

from discovery_client import Service, register_wsgi
from discovery_client.httpx import Transport

PORT = int(os.environ.get("PORT", "8002"))

flask = Flask(__name__)
client = httpx.Client(transport=Transport(), timeout=30)


@flask.get("/apples")
def show_apples() -> dict[str, object]:
    currency = client.get("http://shop.service.consul/currency").raise_for_status().json()["currency"]
    return {"stock": PORT, "price": f"2 {currency}"}


app = register_wsgi(flask, Service("stock", PORT, check={"Interval": "1s"}))
