// Books a seat as the TypeScript SDK's client, and gives the call up when FILE exists.
//
//   node give_up.mjs timeout|abort|kill SEAT FILE COMMAND [ARGUMENT...]
import { existsSync } from "node:fs";
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";

const [how, seat, file, command, ...args] = process.argv.slice(2);
const transport = new StdioClientTransport({ command, args, env: process.env, stderr: "ignore" });
const client = new Client({ name: "impatient", version: "1" });
await client.connect(transport);
await client.callTool({ name: "book", arguments: { seat: `${seat}, in time` } });

const stop = new AbortController();
const options = { signal: stop.signal, timeout: how === "timeout" ? 2_000 : 600_000 };
const call = client.callTool({ name: "book", arguments: { seat, say_when: `${seat} is said` } }, undefined, options);
const ended = call.catch((error) => console.log(error.message));
await new Promise(setImmediate);
// This blocks the event loop, and so holds back the client's timeout too.
while (!existsSync(file)) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
if (how === "abort") stop.abort("the user has pressed a key");
if (how === "kill") process.kill(transport.pid, "SIGKILL") && process.exit(0);
await ended;
await client.close();
