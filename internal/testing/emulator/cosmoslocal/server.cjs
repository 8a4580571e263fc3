// Runs @vercel/cosmosdb-server with fixes for the behavior that the guard depends on. Unpatched:
//
//   - Batches are not atomic, always return 200 and do not support patches. They expect the
//     partition key in each operation, but SDKs send it as a header.
//   - A patch condition is lowercased and evaluated against that ID in every partition.
//   - Reading a missing document returns 500, and one with a nested partition key returns 404.
//   - ETags are unquoted, If-Match: * fails, and there are no session tokens.
//   - A document's partition key is not checked against the header.
//   - The account lists HTTPS endpoints with the server's own port, and the Python SDK follows them.
//
// No handler awaits between its read and its write, so each request is atomic.
"use strict";
const lib = "@vercel/cosmosdb-server/lib/";
const { Readable } = require("stream");
const query = require("@zeit/cosmosdb-query").default;
const { parsePartitionKey } = require(lib + "utils/get-partition-from-header");
const readJSON = require(lib + "json").default;
const documents = require(lib + "handler/_document-operations");
const patches = require(lib + "handler/_patch-operations");

const Documents = require(lib + "account/documents").default;
const stockSet = Documents.prototype._set;
Documents.prototype._set = function (doc) {
	if (!doc._etag.startsWith('"')) doc._etag = `"${doc._etag}"`;
	return stockSet.call(this, doc);
};

const stockPatch = patches.patchOperation;
patches.patchOperation = (coll, { condition, ...input }) => {
	const doc = coll.document(input.id, parsePartitionKey(input.partitionKey, input.id)).read();
	if (doc && condition) {
		let holds;
		try {
			holds = query(`SELECT * ${condition}`).exec([doc], {}).result.length > 0;
		} catch (e) {
			return { statusCode: 400, body: { code: "BadRequest", message: `condition: ${e.message}` } };
		}
		if (!holds) return { statusCode: 412, body: { code: "PreconditionFailed", message: "the condition does not hold" } };
	}
	return stockPatch(coll, input);
};

// wrap intercepts a handler. It must run before the server module loads its routes.
function wrap(name, f) {
	const module = require(lib + "handler/" + name);
	const stock = module.default;
	module.default = (account, req, res, params) => {
		res.setHeader("x-ms-session-token", `0:-1#${++lsn}`);
		if (req.headers["if-match"] === "*") delete req.headers["if-match"];
		return f(stock, account, req, res, params);
	};
}
let lsn = 0;

function reject(res, status, code, message = code) {
	res.statusCode = status;
	return { code, message };
}

const partitionOf = (req) => req.headers["x-ms-documentdb-partitionkey"];
const collectionOf = (account, params) => account.database(params.dbId).collection(params.collId);

for (const name of ["create-document", "upsert-document", "replace-document"]) {
	wrap(name, async (stock, account, req, res, params) => {
		const coll = collectionOf(account, params);
		if (!coll.read()) return reject(res, 404, "NotFound");
		const chunks = [];
		for await (const c of req) chunks.push(c);
		const body = Buffer.concat(chunks);
		let doc;
		try {
			doc = JSON.parse(body);
		} catch {
			return reject(res, 400, "BadRequest", "invalid JSON");
		}
		if (coll.documents._getPartition(doc) !== JSON.parse(partitionOf(req))[0])
			return reject(res, 400, "BadRequest", "the partition key does not match the header");
		const again = Readable.from([body]);
		return stock(account, Object.assign(again, { headers: req.headers, method: req.method, url: req.url }), res, params);
	});
}

for (const name of ["delete-document", "patch-document"]) wrap(name, (stock, ...rest) => stock(...rest));

wrap("read-document", (_, account, req, res, params) => {
	const coll = collectionOf(account, params);
	const doc = coll.read() && coll.document(params.docId, JSON.parse(partitionOf(req))[0]).read();
	return doc || reject(res, 404, "NotFound");
});

wrap("read-meta", async (stock, account, req, res, params) => {
	const locations = [{ name: "Local", databaseAccountEndpoint: `http://${req.headers.host}/` }];
	return { ...(await stock(account, req, res, params)), writableLocations: locations, readableLocations: locations };
});

const operations = {
	Create: documents.createOperation,
	Upsert: documents.upsertOperation,
	Replace: documents.replaceOperation,
	Read: documents.readOperation,
	Delete: documents.deleteOperation,
	Patch: (coll, o) => patches.patchOperation(coll, { ...o, ...o.resourceBody }),
};

// A failed batch is rolled back and returns 207, with 424 for all but the failed operation.
wrap("batch-documents", async (_, account, req, res, params) => {
	const batch = await readJSON(req);
	const coll = collectionOf(account, params);
	if (!coll.read()) return reject(res, 404, "NotFound");
	if (!Array.isArray(batch) || batch.length < 1 || batch.length > 100) return reject(res, 400, "BadRequest", "a batch has 1 to 100 operations");
	const foreign = (o) => ["Create", "Upsert", "Replace"].includes(o.operationType) && coll.documents._getPartition(o.resourceBody) !== JSON.parse(partitionOf(req))[0];
	if (batch.some((o) => !operations[o.operationType] || foreign(o))) return reject(res, 400, "BadRequest", "invalid batch operation");
	// Documents are immutable, so a rollback only has to restore the maps.
	const before = { _data: new Map(coll.documents._data), _index: new Map(coll.documents._index) };
	const results = [];
	for (const [i, o] of batch.entries()) {
		if (o.ifMatch === "*") delete o.ifMatch;
		const r = operations[o.operationType](coll, { ...o, partitionKey: partitionOf(req) });
		if (r.statusCode >= 400) {
			Object.assign(coll.documents, before);
			res.statusCode = 207;
			return batch.map((_, j) => ({ statusCode: i === j ? r.statusCode : 424, requestCharge: 0 }));
		}
		results.push({ statusCode: r.statusCode, requestCharge: 1, eTag: r.body && r.body._etag, resourceBody: r.body });
	}
	return results;
});

const server = require("@vercel/cosmosdb-server").createHttpServer({ keepAlive: true });
server.listen(0, "127.0.0.1", () => console.log(`listening http://127.0.0.1:${server.address().port}`));
