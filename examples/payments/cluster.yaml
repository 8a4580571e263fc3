ephemeral: true

members: # one entry for each Deployment, with the address of its Service
  - {name: payments, site: aws, address: "payments.payments.svc:7420"}

stores:
  - dynamodb://coordd?region=eu-central-1&site=aws

clients: # other programs; the replicas themselves need no entry
  - {name: ops, names: ["*"], verbs: [admin, acquire]}

serve:
  http: ":7421" # for Python and HTTPS clients
