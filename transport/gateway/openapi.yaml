# What the OpenAPI file says beyond the calls' own comments.
openapiOptions:
  file:
    - file: coordd/v1/coordd.proto
      option:
        info:
          title: coordd
          version: v1
          description: Leases with fencing tokens, over HTTP and JSON. docs/reference/http.md tells more.
        responses:
          default:
            description: 'Any other status: {"error": {"code": "HELD", "message": "for people", "details": {}}}. The code is a name of coordd.v1.Code without CODE_; details is what coordd.v1.Status carries with it.'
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
