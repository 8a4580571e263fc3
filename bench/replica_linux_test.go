package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/dynamodb"
	storeset "github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/node"
)

const (
	// replicaCommand makes the test binary run a replica. The next argument is a replicaConfig in JSON.
	replicaCommand = "replica"

	timedAcquires = 3000 // per replica and measurement
	fastAcquire   = 20 * time.Microsecond
)

func TestMain(m *testing.M) {
	if len(os.Args) != 3 || os.Args[1] != replicaCommand {
		os.Exit(m.Run())
	}

	var config replicaConfig
	if err := json.Unmarshal([]byte(os.Args[2]), &config); err != nil {
		log.Fatal(err)
	}
	if err := runReplica(config); err != nil {
		log.Fatal(err)
	}
}

type replicaConfig struct {
	Name                 string
	Listen, HTTP, Gossip string
	Endpoint, ArbiterID  string
	Domains              []string // its partitions
}

// replica is an application that embeds an ephemeral member.
type replica struct {
	replicaConfig
	client *client.Client
	held   []*client.Lease // one per domain, which a handover must keep
}

func openStores(ctx context.Context, endpoint string) ([]storeset.Replica, error) {
	store, err := dynamodb.Open(ctx, dynamodb.Config{Table: "coordd", Region: "local", Endpoint: endpoint})
	if err != nil {
		return nil, err
	}
	return []storeset.Replica{{Store: store, Name: store.Health().Store}}, nil
}

// runReplica runs until SIGTERM.
func runReplica(config replicaConfig) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	stores, err := openStores(ctx, config.Endpoint)
	if err != nil {
		return err
	}

	n, err := node.New(node.Config{
		Name: config.Name, Listen: config.Listen, Gossip: config.Gossip, Ephemeral: true,
		Arbiter: storeset.New(config.ArbiterID, stores, nil), Log: slog.Default(),
	})
	if err != nil {
		return err
	}
	if err := n.Start(ctx); err != nil {
		return err
	}

	r := &replica{replicaConfig: config, client: client.New(n)}
	err = r.serve(ctx, n)
	return errors.Join(err, closeWithin(r.client.Close), closeWithin(n.Close))
}

// serve listens for HTTP requests once the replica is ready.
func (r *replica) serve(ctx context.Context, n *node.Node) error {
	if err := n.WaitReady(ctx); err != nil {
		return err
	}

	for _, domain := range r.Domains {
		if err := n.Domains().Request(domain); err != nil {
			return err
		}

		lease, err := r.client.Acquire(ctx, domain+"/"+r.Name)
		if err != nil {
			return err
		}
		r.held = append(r.held, lease)
	}

	listener, err := net.Listen("tcp", r.HTTP)
	if err != nil {
		return err
	}
	go http.Serve(listener, r)

	<-ctx.Done()
	return listener.Close()
}

// ServeHTTP responds to /?pause=DURATION with the result of countFast.
func (r *replica) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	pause, err := time.ParseDuration(req.FormValue("pause"))
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	fast, err := r.countFast(req.Context(), pause)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	fmt.Fprint(w, fast)
}

// countFast returns how many of timedAcquires take less than fastAcquire.
func (r *replica) countFast(ctx context.Context, pause time.Duration) (fast int, err error) {
	for i := range timedAcquires {
		name := fmt.Sprintf("%s/%d", r.Domains[i%len(r.Domains)], i)

		began := time.Now()
		lease, err := r.client.Acquire(ctx, name)
		if err != nil {
			return 0, err
		}
		if time.Since(began) < fastAcquire {
			fast++
		}

		if err := lease.Release(ctx); err != nil {
			return 0, err
		}
		time.Sleep(pause)
	}

	for _, lease := range r.held {
		err = errors.Join(err, lease.Err())
	}
	return fast, err
}
