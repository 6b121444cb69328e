// The server that the conformance suite examines. The suite prescribes the names and what each one does.
//
//     node server.mjs         on stdio
//     node server.mjs PORT    on streamable HTTP
import * as sdk from '@modelcontextprotocol/server';

const port = Number(process.argv[2]);
const { inputRequired } = sdk;
const DATA = 'AAAA';
const STEPS = [0, 50, 100];

const text = (words) => ({ type: 'text', text: words });
const picture = { type: 'image', data: DATA, mimeType: 'image/png' };
const embedded = (uri) => ({ type: 'resource', resource: { uri, text: 'inside', mimeType: 'text/plain' } });
const result = (...content) => ({ content });
const strings = (...names) => ({
  type: 'object',
  properties: Object.fromEntries(names.map((name) => [name, { type: 'string' }])),
  required: names,
});

const form = (...names) => inputRequired.elicit({ message: 'Please fill this in', requestedSchema: strings(...names) });
const model = (prompt = 'Hello') =>
  inputRequired.createMessage({ maxTokens: 100, messages: [{ role: 'user', content: text(prompt) }] });

/** Asks until each question has an answer. In a session, the SDK turns this into requests to the client. */
function asking(request, inputRequests, requestState, done = result) {
  const answers = request.inputResponses ?? {};
  if (Object.keys(inputRequests).every((name) => name in answers)) return done(text(`state-ok ${JSON.stringify(answers)}`));
  return inputRequired({ inputRequests, requestState });
}

async function stepwise(report) {
  for (const step of STEPS) {
    await report(step);
    await new Promise((resume) => setTimeout(resume, 20));
  }
  return result(text('all steps are done'));
}

async function logging(request) {
  for (const step of STEPS) await request.log('info', `step ${step}`);
  return result(text('all steps are logged'));
}

function progressing(request) {
  const progressToken = request._meta?.progressToken;
  const tell = (progress) => request.notify({ method: 'notifications/progress', params: { progressToken, progress, total: 100 } });
  return stepwise(progressToken === undefined ? () => {} : tell);
}

function inTwoRounds(request) {
  const hasFirst = ['step1', 'step2'].some((name) => request.inputResponses?.[name]);
  return hasFirst ? asking(request, { step2: form('color') }, 'second') : asking(request, { step1: form('name') }, 'first');
}

// name: [what it does, the schema of its arguments]
const TOOLS = {
  test_simple_text: [() => result(text('plain'))],
  test_image_content: [() => result(picture)],
  test_audio_content: [() => result({ type: 'audio', data: DATA, mimeType: 'audio/wav' })],
  test_embedded_resource: [() => result(embedded('test://inside'))],
  test_multiple_content_types: [() => result(text('mixed'), picture, embedded('test://inside'))],
  test_error_handling: [() => ({ ...result(text('refused')), isError: true })],
  test_tool_with_logging: [logging],
  test_logging_tool: [logging],
  test_tool_with_progress: [progressing],
  test_sampling: [(request, { prompt }) => asking(request, { reply: model(prompt) }), strings('prompt')],
  test_elicitation: [(request) => asking(request, { user: form('username', 'email') }), strings('message')],
  test_missing_capability: [(request) => asking(request, { reply: model() })],
  test_streaming_elicitation: [(request) => asking(request, { user_name: form('name') })],
  test_input_required_result_elicitation: [(request) => asking(request, { user_name: form('name') })],
  test_input_required_result_sampling: [(request) => asking(request, { reply: model() })],
  test_input_required_result_list_roots: [(request) => asking(request, { client_roots: inputRequired.listRoots() })],
  test_input_required_result_request_state: [(request) => asking(request, { confirm: form('ok') }, 'kept')],
  test_input_required_result_multiple_inputs: [
    (request) => asking(request, { user_name: form('name'), greeting: model(), client_roots: inputRequired.listRoots() }, 'kept'),
  ],
  test_input_required_result_multi_round: [inTwoRounds],
  test_trigger_tool_change: [(_, __, changed) => (changed.tools(), result(text('changed')))],
  test_trigger_prompt_change: [(_, __, changed) => (changed.prompts(), result(text('changed')))],
  test_with_a_header: [
    (_, { place }) => result(text(place)),
    { ...strings('place'), properties: { place: { type: 'string', 'x-mcp-header': 'Place' } } },
  ],
  json_schema_2020_12_tool: [
    () => result(text('valid')),
    {
      $schema: 'https://json-schema.org/draft/2020-12/schema',
      type: 'object',
      $defs: { address: strings('street', 'city') },
      properties: { name: { type: 'string' }, address: { $ref: '#/$defs/address' } },
      additionalProperties: false,
    },
  ],
};

const spoken = (...parts) => ({ messages: parts.map((content) => ({ role: 'user', content })) });
const PROMPTS = {
  test_simple_prompt: [() => spoken(text('plain'))],
  test_prompt_with_image: [() => spoken(picture, text('about the picture'))],
  test_prompt_with_arguments: [(_, given) => spoken(text(Object.values(given).join(', '))), strings('arg1', 'arg2')],
  test_prompt_with_embedded_resource: [(_, given) => spoken(embedded(given.resourceUri), text('about it')), strings('resourceUri')],
  test_input_required_result_prompt: [(request) => asking(request, { user_context: form('context') }, undefined, spoken)],
};

const RESOURCES = {
  'test://static-text': () => ({ text: 'plain', mimeType: 'text/plain' }),
  'test://static-binary': () => ({ blob: DATA, mimeType: 'image/png' }),
  'test://template/{id}/data': ({ id }) => ({ text: JSON.stringify({ id }), mimeType: 'application/json' }),
};

function newServer(notify) {
  const capabilities = { logging: {}, completions: {}, resources: { subscribe: true } };
  const server = new sdk.McpServer({ name: 'examined', version: '1' }, { capabilities });
  const changed = {
    tools: () => (notify ? notify.toolsChanged() : server.sendToolListChanged()),
    prompts: () => (notify ? notify.promptsChanged() : server.sendPromptListChanged()),
  };
  const callback = (work, schema) => (schema ? (given, { mcpReq }) => work(mcpReq, given) : ({ mcpReq }) => work(mcpReq, {}, changed));
  for (const [name, [work, schema]] of Object.entries(TOOLS)) {
    server.registerTool(name, { description: name, inputSchema: checked(schema) }, callback(work, schema));
  }
  for (const [name, [work, schema]] of Object.entries(PROMPTS)) {
    server.registerPrompt(name, { description: name, argsSchema: checked(schema) }, callback(work, schema));
  }
  for (const [address, read] of Object.entries(RESOURCES)) {
    const where = address.includes('{') ? new sdk.ResourceTemplate(address, { list: undefined }) : address;
    server.registerResource(address, where, { description: address }, (uri, given) => ({ contents: [{ uri: uri.href, ...read(given) }] }));
  }
  server.server.setRequestHandler('completion/complete', () => ({ completion: { values: [] } }));
  for (const method of ['resources/subscribe', 'resources/unsubscribe']) server.server.setRequestHandler(method, () => ({}));
  return server;
}

const schemas = new Map();

/** Compiling a schema takes longer than a request, and HTTP makes a server for each request. */
function checked(schema) {
  if (schema && !schemas.has(schema)) schemas.set(schema, sdk.fromJsonSchema(schema));
  return schemas.get(schema);
}

async function onHttp() {
  const [http, node] = await Promise.all([import('node:http'), import('@modelcontextprotocol/node')]);
  const handler = sdk.createMcpHandler(() => newServer(handler.notify));
  const withoutSession = node.toNodeHandler(handler);
  const [isOurHost, isOurOrigin] = [node.localhostHostValidation(), node.localhostOriginValidation()];
  const sessions = new Map();

  async function begin() {
    const transport = new node.NodeStreamableHTTPServerTransport({
      sessionIdGenerator: () => crypto.randomUUID(),
      onsessioninitialized: (id) => sessions.set(id, transport),
    });
    await newServer().connect(transport);
    return transport;
  }

  http.createServer(async (request, response) => {
    if (!isOurHost(request, response) || !isOurOrigin(request, response)) return;
    const [id, version] = [request.headers['mcp-session-id'], request.headers['mcp-protocol-version'] ?? '2025'];
    if (id !== undefined && !sessions.has(id)) return response.writeHead(404).end();
    if (id === undefined && !version.startsWith('2025')) return withoutSession(request, response);
    return (sessions.get(id) ?? (await begin())).handleRequest(request, response);
  }).listen(port, '127.0.0.1');
}

if (port) {
  await onHttp();
} else {
  (await import('@modelcontextprotocol/server/stdio')).serveStdio(() => newServer());
  process.stdin.once('end', () => process.exit());
}
