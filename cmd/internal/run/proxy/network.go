package proxy

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
)

const (
	balancingFault = "the network plugin balances Services inside connect, so imported Services cannot be reached"
	balancingHint  = "with Cilium set socketLB.hostNamespaceOnly=true, with Calico bpfConnectTimeLoadBalancing: " +
		"Disabled, and then restart the pod"
)

// podNetwork tells the pod's nftables rules the mode, and finds out by them what the network plugin does. The rules and
// the mode come in any order, and the proxy is not ready before both have been handled here.
type podNetwork struct {
	service         netip.AddrPort // any Service with endpoints; the zero value if none is known
	realDestination func(context.Context, netip.AddrPort) (netip.AddrPort, error)
	balances        atomic.Bool

	mu                        sync.Mutex // held while the rules are told, so that the last mode stays
	setStrict                 func(context.Context, bool) error
	hasRules, hasMode, strict bool
	traced                    bool
}

func (n *podNetwork) setMode(ctx context.Context, strict bool, log *slog.Logger) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hasMode, n.strict = true, strict
	n.apply(ctx, log)
}

func (n *podNetwork) rulesWritten(ctx context.Context, log *slog.Logger) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hasRules = true
	n.apply(ctx, log)
}

func (n *podNetwork) apply(ctx context.Context, log *slog.Logger) {
	if !n.hasRules || !n.hasMode {
		return
	}
	if err := n.setStrict(ctx, n.strict); err != nil {
		if n.strict && ctx.Err() == nil {
			log.Warn("containers inside this pod can call around the proxy", "error", err,
				"hint", "see the agent's log, or upgrade the agent")
		}
		return
	}
	if n.traced || !n.service.IsValid() {
		return
	}
	n.traced = true
	to, err := n.realDestination(ctx, n.service)
	if err != nil {
		log.Info("it is unknown whether the network plugin balances Services inside connect", "error", err)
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
