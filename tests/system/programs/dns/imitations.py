"""The parts of Cloudflare's and Hetzner's DNS APIs that Lexicon and litefs_django use, after their documentation."""

from __future__ import annotations

import itertools
import json
import re
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qsl, urlsplit

ZONE = "example.test"
TOKEN, READ_ONLY_TOKEN = "w" * 64, "r" * 64
Answer = tuple[int, dict[str, Any]]


@dataclass
class Zone:
    """Each record has the keys of Cloudflare's. `refusal` is the status of all answers."""

    records: list[dict[str, Any]] = field(default_factory=list)
    refusal: int = 0
    ids: itertools.count[int] = field(default_factory=itertools.count)

    def add(self, name: str, type: str, content: str, ttl: int | None = 3600, *, proxied: bool = False) -> None:
        values = {"name": name, "type": type, "content": content, "ttl": ttl, "proxied": proxied}
        self.records.append({"id": str(next(self.ids)), **values})

    def find(self, **values: str) -> list[dict[str, Any]]:
        return [each for each in self.records if values.items() <= each.items()]

    def conflicts(self, name: str, type: str) -> bool:
        return any((each["type"] == "CNAME") != (type == "CNAME") for each in self.find(name=name))


class Api(BaseHTTPRequestHandler):
    zone: Zone

    def do_GET(self) -> None:
        url, token = urlsplit(self.path), self.headers["Authorization"].removeprefix("Bearer ")
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        if self.zone.refusal or token not in (TOKEN, READ_ONLY_TOKEN):
            status, content = self.error(self.zone.refusal or 401, f"refused for {token}")
        elif self.command != "GET" and token != TOKEN:
            status, content = self.error(403, "forbidden")
        else:
            status, content = self.answer(f"{self.command} {url.path}", dict(parse_qsl(url.query)), body)
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "300")
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())

    do_POST = do_PATCH = do_DELETE = do_GET  # noqa: N815

    def answer(self, request: str, query: dict[str, str], body: dict[str, Any]) -> Answer:
        raise NotImplementedError

    def error(self, status: int, message: str) -> Answer:
        raise NotImplementedError


class Cloudflare(Api):
    def answer(self, request: str, query: dict[str, str], body: dict[str, Any]) -> Answer:
        zone, result = self.zone, {}
        if request == "GET /zones":
            return self.success([{"id": "z", "name": ZONE}])
        if request == "GET /zones/z/dns_records":
            return self.success(zone.find(**{key: query[key] for key in ("name", "type", "content") if key in query}))
        if body.get("ttl", 1) != 1 and (body.get("proxied") or not 60 <= body["ttl"] <= 86400):
            return self.error(400, "invalid TTL")
        if request == "POST /zones/z/dns_records":
            values = {key: body[key] for key in ("name", "type", "content")}
            if zone.find(**values) or zone.conflicts(body["name"], body["type"]):
                return self.error(400, "a record with that host already exists")
            zone.add(**values, ttl=body["ttl"], proxied=body.get("proxied", False))
        elif (match := re.fullmatch(r"(\w+) /zones/z/dns_records/(\d+)", request)) and zone.find(id=match[2]):
            (result,) = zone.find(id=match[2])
            zone.records.remove(result) if match[1] == "DELETE" else result.update(body)
        else:
            return self.error(404, "not found")
        return self.success(result)

    def success(self, result: object) -> Answer:
        return 200, {"success": True, "errors": [], "result": result, "result_info": {"page": 1, "total_pages": 1}}

    def error(self, status: int, message: str) -> Answer:
        return status, {"success": False, "errors": [{"code": 1000, "message": message}], "result": None}


class Hetzner(Api):
    def answer(self, request: str, query: dict[str, str], body: dict[str, Any]) -> Answer:
        if request == f"GET /{ZONE}":
            return 200, {"zone": {"id": 1, "name": ZONE}}
        if request == "GET /actions/1":
            return 200, {"action": {"id": 1, "status": "success"}}
        if request == "GET /1/rrsets" and query.get("name"):
            found = self.zone.find(name=self.full_name(query["name"]), type=query["type"])
            records = [{"value": each["content"]} for each in found]
            sets = [query | {"ttl": found[0]["ttl"], "records": records}] if found else []
            return 200, {"rrsets": sets, "meta": {"pagination": {"page": 1, "last_page": 1}}}
        if match := re.fullmatch(r"POST /1/rrsets/([^/]+)/(\w+)/actions/(\w+)", request):
            return self.act(self.full_name(match[1]), match[2], match[3], body)
        return self.error(404, "not_found")

    def act(self, name: str, type: str, action: str, body: dict[str, Any]) -> Answer:
        found, values = self.zone.find(name=name, type=type), [each["value"] for each in body.get("records", ())]
        if action == "add_records":
            if self.zone.conflicts(name, type) or body["ttl"] < 60 or any(it["ttl"] != body["ttl"] for it in found):
                return self.error(422, "invalid_input")
            for value in values:
                self.zone.add(name, type, value, body["ttl"])
        elif not found:
            return self.error(404, "not_found")
        for each in found:
            if action == "change_ttl":
                each["ttl"] = body["ttl"]
            elif action == "remove_records" and each["content"] in values:
                self.zone.records.remove(each)
        return 201, {"action": {"id": 1, "status": "running"}}

    def full_name(self, label: str) -> str:
        return ZONE if label == "@" else f"{label}.{ZONE}"

    def error(self, status: int, message: str) -> Answer:
        return status, {"error": {"code": message, "message": message}}
