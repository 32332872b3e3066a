"""The parts of providers' DNS APIs that Lexicon and litefs_django use.

They follow the answers that dns-lexicon has recorded in its tests/fixtures/cassettes, and otherwise the providers'
documentation. Each publishes its zone in BIND.
"""

import itertools
import json
import re
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import dns.query
import dns.tsig
import dns.update

from tests.support.name_server import SECRET

PROXY = "203.0.113.1"
ZONE = "example.test"
TOKEN, READ_ONLY_TOKEN = "w" * 64, "r" * 64
Answer = tuple[int, dict[str, Any]]


@dataclass
class Zone:
    """Each record has the keys of Cloudflare's. `refusal` is the status of all answers."""

    records: list[dict[str, Any]] = field(default_factory=list)
    refusal: int = 0
    is_published: bool = True  # with each request
    action_time: float = 4  # seconds; the median of Hetzner's recorded actions
    clock: float = 0
    published: set[tuple[Any, ...]] = field(default_factory=set)
    ids: itertools.count[int] = field(default_factory=itertools.count)

    def add(self, name: str, type: str, content: str, ttl: int | None = 3600, *, proxied: bool = False) -> None:
        values = {"name": name, "type": type, "content": content, "ttl": ttl, "proxied": proxied}
        self.records.append({"id": str(next(self.ids)), **values})

    def find(self, **values: str) -> list[dict[str, Any]]:
        return [each for each in self.records if values.items() <= each.items()]

    def remove(self, **values: str) -> None:
        self.records = [each for each in self.records if each not in self.find(**values)]

    def with_labels(self, *, bare: str) -> list[dict[str, Any]]:
        return [it | {"name": it["name"][: -len(ZONE) - 1] or bare, "data": it["content"]} for it in self.records]

    def sleep(self, seconds: float) -> None:
        self.clock += seconds

    def publish(self) -> None:
        wanted = {
            (f"{it['name']}.", *((300, "A", PROXY) if it["proxied"] else (it["ttl"], it["type"], it["content"])))
            for it in self.records
        }
        if wanted != self.published:
            update = dns.update.UpdateMessage(ZONE, keyring=dns.tsig.Key("site", SECRET))
            for name, _, type, content in self.published - wanted:
                update.delete(name, type, content)
            for record in wanted - self.published:
                update.add(*record)
            assert not dns.query.tcp(update, "127.0.0.1", 20).rcode()
            self.published = wanted

    def conflicts(self, name: str, type: str) -> bool:
        return any((each["type"] == "CNAME") != (type == "CNAME") for each in self.find(name=name))


class Api(BaseHTTPRequestHandler):
    zone: Zone

    def do_GET(self) -> None:
        url, token = urlsplit(self.path), (self.headers["Authorization"] or self.headers["X-Auth-Token"]).split()[-1]
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}") or {}
        if self.zone.refusal or token not in (TOKEN, READ_ONLY_TOKEN):
            status, content = self.error(self.zone.refusal or 401, f"refused for {token}")
        elif self.command != "GET" and token != TOKEN:
            status, content = self.error(403, "forbidden")
        else:
            status, content = self.answer(f"{self.command} {url.path}", dict(parse_qsl(url.query)), body)
        if self.zone.is_published:
            self.zone.publish()
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "300")
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())

    do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815

    def answer(self, request: str, query: dict[str, str], body: dict[str, Any]) -> Answer:
        raise NotImplementedError

    def error(self, status: int, message: str) -> Answer:
        return status, {"error": {"code": message, "message": message}}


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
                return self.error(400, "An identical record already exists.")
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
        if match := re.fullmatch(r"GET /actions/(\d+)", request):  # the id is the second of its end
            status = "running" if self.zone.clock < int(match[1]) else "success"
            return 200, {"action": {"id": int(match[1]), "status": status}}
        if request == "GET /1/rrsets" and query.get("name"):
            found = self.zone.find(name=full_name(query["name"]), type=query["type"])
            records = [{"value": each["content"]} for each in found]
            sets = [query | {"ttl": found[0]["ttl"], "records": records}] if found else []
            return 200, {"rrsets": sets, "meta": {"pagination": {"page": 1, "last_page": 1}}}
        if match := re.fullmatch(r"POST /1/rrsets/([^/]+)/(\w+)/actions/(\w+)", request):
            return self.act(full_name(match[1]), match[2], match[3], body)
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
        return 201, {"action": {"id": int(self.zone.clock + self.zone.action_time), "status": "running"}}


class DigitalOcean(Api):
    """Calls the bare domain "@"."""

    def answer(self, request: str, query: dict[str, str], body: dict[str, Any]) -> Answer:
        if request.startswith("POST"):
            self.zone.add(full_name(body["name"] or "@"), body["type"], body["data"], body["ttl"])
        elif request.startswith("DELETE"):
            self.zone.remove(id=request.rpartition("/")[2])
        return 200, {"domain_records": self.zone.with_labels(bare="@")}


class Scaleway(Api):
    """Stores a name without a final dot as it is, so the zone's name is appended to it."""

    def answer(self, request: str, query: dict[str, str], body: dict[str, Any]) -> Answer:
        for change in body.get("changes", ()):
            if "delete" in change:
                self.zone.remove(id=change["delete"]["id"])
            else:
                (new,) = change["add"]["records"]
                self.zone.add(full_name(new["name"]), new["type"], new["data"], new["ttl"])
        return 200, {"records": self.zone.with_labels(bare=""), "total_count": len(self.zone.records)}


class Gandi(Api):
    """A change without a TTL sets three hours."""

    def answer(self, request: str, query: dict[str, str], body: dict[str, Any]) -> Answer:
        if not (match := re.search(r"/records/(.*)/(\w+)$", request)):
            return 200, {}
        name, type = full_name(match[1]), match[2]
        if not request.startswith("GET"):
            self.zone.remove(name=name, type=type)
            for value in body.get("rrset_values", ()):
                self.zone.add(name, type, value, body.get("rrset_ttl", 10800))
            return 201, {}
        if not (found := self.zone.find(name=name, type=type)):
            return self.error(404, "not found")
        values = [each["content"] for each in found]
        return 200, {"rrset_name": match[1], "rrset_type": type, "rrset_ttl": found[0]["ttl"], "rrset_values": values}


def full_name(label: str) -> str:
    return ZONE if label == "@" else f"{label}.{ZONE}"


APIS = {api.__name__.lower(): api for api in (Cloudflare, DigitalOcean, Gandi, Hetzner, Scaleway)}
