version: v2
lint:
  use: [STANDARD]
  except: [SERVICE_SUFFIX] # coordd.v1.Coordd needs no suffix
breaking:
  use: [FILE]
