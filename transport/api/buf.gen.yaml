# The plugins are pinned in scripts/tools. Generated code is committed.
version: v2
plugins:
  - local: [scripts/tool, protoc-gen-go]
    out: .
    opt: module=github.com/coordd/coordd
  - local: [scripts/tool, protoc-gen-go-grpc]
    out: .
    opt: module=github.com/coordd/coordd
  # The HTTP handlers have their own package, so that gRPC clients do not link them.
  - local: [scripts/tool, protoc-gen-grpc-gateway]
    out: internal/rpc/gateway/internal
    strategy: all
    opt:
      - paths=source_relative
      - standalone=true
      - grpc_api_configuration=internal/rpc/gateway/gateway.yaml
  - local: [scripts/tool, protoc-gen-openapiv2]
    out: internal/rpc/gateway
    strategy: all
    opt:
      - allow_merge=true
      - merge_file_name=openapi
      - grpc_api_configuration=internal/rpc/gateway/gateway.yaml
      - openapi_configuration=internal/rpc/gateway/openapi.yaml
      - json_names_for_fields=false
      - simple_operation_ids=true
      - openapi_naming_strategy=simple
      - disable_default_errors=true
      - disable_service_tags=true
