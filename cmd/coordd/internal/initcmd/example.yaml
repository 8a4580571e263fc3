members:
  - {name: aws-1, site: aws, address: "10.1.0.1:7420"}
  - {name: aws-2, site: aws, address: "10.1.0.2:7420"}
  - {name: azure-1, site: azure, address: "10.2.0.1:7420"}
  - {name: azure-2, site: azure, address: "10.2.0.2:7420"}

stores: # at three providers, so that any one can fail
  - dynamodb://coordd?region=eu-central-1&site=aws
  - azblob://myaccount/coordd?site=azure
  - postgres://coordd@db.example.com/coordd?password_file=postgres.password&site=gcp

clients: # with the names of the jobs and leases that they may use
  - {name: billing, names: [billing, "billing/*"]}
  - {name: ops, names: ["*"], verbs: [admin]}

serve: # flags of coordd serve, for every member
  data-dir: /var/lib/coordd
