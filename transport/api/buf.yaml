version: v2
lint:
  use: [STANDARD]
  except: [SERVICE_SUFFIX] # coordd.v1.Coordd needs no suffix
breaking:
  use: [FILE]
  ignore_only:
    FILE_SAME_GO_PACKAGE: [coordd/peer] # its Go package is internal
