// A backend that writes each request and each effect into a file, which survives `kill -9`.
// The argument `fault` chooses what POST /book does:
//   taken      409, without a write          late        504, and the write lands just after the first undo
//   lost       writes, and drops the socket  redirect    writes, and answers 307 to /book
//   held       writes and answers on GET /release        stuck   writes, answers 500, and each undo fails
//   lost-once  like lost, and a repeat gets 200          lost-then-taken   like lost, and a repeat gets 409
//   huge       writes, and answers with 2 MB             flaky-undo        like stuck, but only one undo fails
//   polite     writes; it and its first undo answer 200 with {"ok": false}
// Like a middleware, it answers an undo with a known Idempotency-Key from its cache.
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const [file, port] = process.argv.slice(2);
const ledger = existsSync(file) ? readFileSync(file, "utf8").split("\n").filter(Boolean).map(JSON.parse) : [];
const record = (line) => (ledger.push(line), appendFileSync(file, JSON.stringify(line) + "\n"));
const held = [];
const delayed = new Map();

function listEffects() {
  const orderByKey = new Map();
  for (const line of ledger) line.writes ? orderByKey.set(line.writes, line.order) : orderByKey.delete(line.removes);
  return [...orderByKey.values()];
}

const server = createServer(async (request, response) => {
  const answer = (status, body = "", headers = {}) => response.writeHead(status, headers).end(body);
  if (request.url === "/ledger") return answer(200, JSON.stringify(ledger));
  if (request.url === "/effects") return answer(200, JSON.stringify(listEffects()));
  if (request.url === "/release") return held.splice(0).forEach((finish) => finish()), answer(200, "{}");

  const body = await json(request).catch(() => undefined);
  if (body === undefined) return answer(400);
  const { order, fault } = (request.url === "/unbook" ? body.arguments : body) ?? {};
  const key = request.headers["epochfence-call-key"];
  const earlier = ledger.filter((line) => line.path === request.url && line.headers["epochfence-call-key"] === key);
  record({ path: request.url, order: order ?? null, headers: request.headers, body, port: request.socket.remotePort });

  if (request.url === "/unbook") {
    if (fault === "stuck" || (fault === "flaky-undo" && !earlier.length)) return answer(500);
    if (fault === "polite" && !earlier.length) return answer(200, '{"ok": false, "error": "db down"}');
    const isCached = earlier.some((line) => line.headers["idempotency-key"] === request.headers["idempotency-key"]);
    if (!isCached) record({ removes: key });
    delayed.get(key)?.();
    delayed.delete(key);
    return answer(200);
  }

  const write = () => record({ writes: key, order: order ?? null });
  if (fault === "taken" || (fault === "lost-then-taken" && earlier.length)) return answer(409, "it is taken");
  if (fault === "late") return delayed.set(key, write), answer(504);
  if (fault === "held") return held.push(() => (write(), answer(200, JSON.stringify({ order }))));
  write();
  if (fault === "lost" || (fault?.startsWith?.("lost-") && !earlier.length)) return request.socket.destroy();
  if (fault === "polite") return answer(200, '{"ok": false}');
  if (fault === "redirect") return answer(307, "", { location: "/book" });
  if (fault === "stuck" || fault === "flaky-undo") return answer(500);
  answer(200, JSON.stringify(fault === "huge" ? "x".repeat(2e6) : { order }));
});
server.listen(Number(port), "127.0.0.1", () => console.log(server.address().port));
