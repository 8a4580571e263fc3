# The plugins are those pinned in tools.mod, run as commands: nothing need be in
# PATH, and nothing is fetched but Go modules. Generated code lies beside its
# .proto file and is committed.
version: v2
plugins:
  - local: [scripts/tool, protoc-gen-go]
    out: transport/api
    opt: paths=source_relative
  - local: [scripts/tool, protoc-gen-go-grpc]
    out: transport/api
    opt: paths=source_relative
  # The HTTP face has a package of its own, so that who speaks gRPC alone does
  # not build it. gateway.yaml says which call has which path.
  - local: [scripts/tool, protoc-gen-grpc-gateway]
    out: transport/gateway/internal
    strategy: all
    opt:
      - paths=source_relative
      - standalone=true
      - grpc_api_configuration=transport/gateway/gateway.yaml
  - local: [scripts/tool, protoc-gen-openapiv2]
    out: transport/gateway
    strategy: all
    opt:
      - allow_merge=true
      - merge_file_name=openapi
      - grpc_api_configuration=transport/gateway/gateway.yaml
      - openapi_configuration=transport/gateway/openapi.yaml
      - json_names_for_fields=false
      - simple_operation_ids=true
      - openapi_naming_strategy=simple
      - disable_default_errors=true
      - disable_service_tags=true
