package memberconfig

import (
	"context"
	"os"
	"time"

	"github.com/coordd/coordd/node"
)

// policyPoll is how often a member reads its policy file. A change takes two reads.
const policyPoll = 2 * time.Second

// ReloadPolicy reloads the policy file when it changes, and at each signal, until ctx ends. signals may be nil.
func ReloadPolicy(ctx context.Context, signals <-chan os.Signal, config node.Config) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-signals:
		case <-time.After(policyPoll):
			if !config.Policy.Changed() {
				continue
			}
		}
		if err := config.Policy.Reload(config.TLS.Status().Leaf); err != nil {
			config.Log.Error("cannot reload the policy; the previous one stays in effect",
				"node", config.Name, "err", err)
		} else {
			config.Log.Info("reloaded the policy", "node", config.Name)
		}
	}
}
