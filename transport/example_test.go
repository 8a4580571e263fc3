package transport_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/transport"
)

// A client with a certificate passes its credentials to package client, which dials.
func ExampleLoadTLS() {
	creds, err := transport.LoadTLS("billing.pem", "billing-key.pem", "ca.pem")
	if err != nil {
		log.Fatal(err)
	}

	c, err := client.Dial([]string{"10.0.0.1:7420", "10.1.0.1:7420"}, client.WithTLS(creds))
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())
}

// A Kubernetes pod can use a projected service account token instead of a certificate. The client
// notices when the kubelet replaces the token, and keeps its leases.
func ExampleLoadTokenTLS() {
	creds, err := transport.LoadTokenTLS("/var/run/secrets/coordd/token", "/etc/coordd/ca.pem")
	if err != nil {
		log.Fatal(err)
	}

	c, err := client.Dial([]string{"coordd.example.com:7420"}, client.WithTLS(creds))
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())
}

// A rotation that fails is silent until the old certificate expires, so check for it periodically.
func ExampleTLS_Status() {
	creds, err := transport.LoadTLS("billing.pem", "billing-key.pem", "ca.pem")
	if err != nil {
		log.Fatal(err)
	}

	for range time.Tick(time.Hour) {
		status := creds.Status()
		if status.ReloadErr != nil {
			log.Printf("still using the old certificate: %v", status.ReloadErr)
		}
		if status.Expiring {
			log.Printf("the certificate of %s expires at %v", status.First.Subject, status.NotAfter)
		}
	}
}

// A tool that holds no leases can use a Conn directly.
func ExampleDial() {
	conn, err := transport.Dial(transport.DialConfig{Addrs: []string{"127.0.0.1:7420"}})
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()

	cluster, err := conn.ClusterStatus(ctx)
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Printf("leader: %s, serving: %t\n", cluster.GetLeader(), cluster.GetServing())
}
