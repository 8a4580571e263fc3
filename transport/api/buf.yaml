version: v2
lint:
  use: [STANDARD]
  except: [SERVICE_SUFFIX] # coordd.v1.Coordd needs no suffix
breaking:
  use: [FILE]
  ignore_only:
    FILE_SAME_GO_PACKAGE: [coordd/admin, coordd/drill, coordd/peer] # their Go packages are internal
