# Additions to the generated OpenAPI file.
openapiOptions:
  file:
    - file: coordd/v1/coordd.proto
      option:
        info:
          title: coordd
          version: v1
          description: Leases with fencing tokens, over HTTP and JSON. See docs/reference/http.md.
        responses:
          default:
            description: 'Any other status: {"error": {"code": "HELD", "message": "human-readable text", "details": {}}}. The code is a coordd.v1.Code without the CODE_ prefix, and details is the matching detail message of coordd.v1.Status.'
            schema: {}
            examples:
              application/json: '{"error": {"code": "NO_QUORUM", "message": "no quorum", "details": {}}}'
  method:
    - method: coordd.v1.Coordd.Watch
      option:
        produces: [application/x-ndjson]
    - method: coordd.v1.Checkpoints.WatchCheckpoints
      option:
        produces: [application/x-ndjson]
    - method: coordd.v1.Topics.Subscribe
      option:
        produces: [application/x-ndjson, text/event-stream]
