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
            description: An error.
            schema: # scripts/tools/openapi.go derives the error's schema from this message
              jsonSchema: {ref: .coordd.v1.Status}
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
