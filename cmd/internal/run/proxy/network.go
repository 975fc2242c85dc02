package proxy

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	balancingFault = "the network plugin uses socket-level load balancing for Services, so imported Services cannot " +
		"be reached"
	balancingHint = "with Cilium set socketLB.hostNamespaceOnly=true, with Calico bpfConnectTimeLoadBalancing: " +
		"Disabled, and then restart the pod"
)

// podNetwork tells the pod's nftables rules the mode, and finds out by them what the network plugin does. The rules and
// the mode come in any order, and the proxy is not ready before both have been handled here.
type podNetwork struct {
	service         netip.AddrPort // any Service with endpoints; the zero value if none is known
	realDestination func(context.Context, netip.AddrPort) (netip.AddrPort, error)
	balances        atomic.Bool
	applied         retry.Signal // tells keepMode that unapplied may have changed

	mu                        sync.Mutex // held while the rules are told, so that the last mode stays
	setStrict                 func(context.Context, bool) error
	hasRules, hasMode, strict bool
	traced                    bool
	enforcing                 bool  // the rules were last told strict
	unapplied                 error // why the rules lack the mode
}

func (n *podNetwork) setMode(ctx context.Context, strict bool, log *slog.Logger) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hasMode, n.strict = true, strict
	n.apply(ctx, log)
	n.applied.Notify()
}

func (n *podNetwork) rulesWritten(ctx context.Context, log *slog.Logger) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hasRules = true
	n.apply(ctx, log)
	n.applied.Notify()
}

// keepMode tries again to tell the rules the mode after a failure, until ctx ends. Otherwise one failed attempt would
// leave the pod in the wrong mode until the label next changes.
func (n *podNetwork) keepMode(ctx context.Context, log *slog.Logger) {
	task.Task{
		Name: "apply the namespace's mode to forwarded connections", Wake: n.applied,
		Log: log.With("hint", "see the agent's log, or upgrade the agent"),
		Message: "cannot apply the namespace's mode to forwarded connections, so containers nested in this pod may " +
			"bypass the proxy even in strict mode",
	}.Every(ctx, task.OnWake, func(ctx context.Context) error {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.unapplied != nil {
			n.apply(ctx, log)
		}
		return n.unapplied
	})
}

func (n *podNetwork) apply(ctx context.Context, log *slog.Logger) {
	if !n.hasRules || !n.hasMode {
		return
	}
	n.unapplied = nil
	if err := n.setStrict(ctx, n.strict); err != nil {
		if n.strict || n.enforcing { // a pod that lacks the rules is permissive already
			n.unapplied = err
		}
		return
	}
	n.enforcing = n.strict
	if n.traced || !n.service.IsValid() {
		return
	}
	n.traced = true
	to, err := n.realDestination(ctx, n.service)
	if err != nil {
		log.Info("could not detect whether the network plugin uses socket-level load balancing for Services",
			"error", err)
	} else if to != n.service {
		n.balances.Store(true)
		log.Warn(balancingFault, "dialled", n.service.String(), "reached", to.String(), "hint", balancingHint)
	}
}

func (n *podNetwork) notes() []string {
	if n.balances.Load() {
		return []string{balancingFault + ": " + balancingHint}
	}
	return nil
}
