import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const seatByKey = new Map<string, number>();

createServer(async (request, response) => {
  const key = String(request.headers["epochfence-call-key"]);

  if (request.url === "/book") {
    const { seat } = (await json(request)) as { seat: number };
    if ([...seatByKey.values()].includes(seat)) {
      return response.writeHead(409).end("the seat is taken");
    }
    if (seat === 13) {
      // An overloaded backend: it answers 504, and writes a second later.
      setTimeout(() => seatByKey.set(key, seat), 1000);
      return response.writeHead(504).end();
    }
    seatByKey.set(key, seat);
    return response.end(JSON.stringify({ seat }));
  }

  if (request.url === "/unbook") {
    console.log(seatByKey.delete(key) ? "released a seat" : "nothing to release");
    return response.end();
  }

  response.end(JSON.stringify([...seatByKey.values()]));
}).listen(3000, "127.0.0.1");
