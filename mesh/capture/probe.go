package capture

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/kernel"
)

// ProbeKernel writes a pod's rules into a network namespace that it makes for the purpose, and returns the features
// that the kernel lacks, for agent.Config.KernelLacks. Without the privilege to try, it returns none.
func ProbeKernel(log *slog.Logger) uint32 {
	var lacks kernel.Features
	err := inNewNamespace(func() (err error) {
		lacks, err = probe(dialects())
		return err
	})
	if lacks != 0 {
		// It is no warning, because the agent does not know whether its cluster uses the mesh.
		log.Info("the kernel lacks features that the mesh uses", "lacks", lacks.String(), "error", err)
	} else if err != nil {
		log.Debug("could not check whether the kernel supports the mesh", "error", err)
	}
	return uint32(lacks)
}

// probe does to the thread's namespace what a request would do.
func probe(all []dialect) (kernel.Features, error) {
	pod := &mesh.Pod{Port: mesh.DefaultPort}
	r := &request{UID: mesh.ProxyUser, Outbound: pod.OutboundPort(), Inbound: pod.InboundPort(), Probe: pod.ProbePort()}
	if err := writeRules(r, "probe", all); err != nil {
		return explainRefusal(all), err
	}
	lacks, err := writeExtras(r, all)
	var queue relay
	defer queue.stop()
	if queueErr := queue.open(); queueErr != nil {
		return lacks | kernel.Queue, errors.Join(err, queueErr)
	}
	return lacks, err
}

// explainRefusal tries each part of the main table by itself.
func explainRefusal(all []dialect) (lacks kernel.Features) {
	accept, _, reset := verdicts()
	tries := 0
	try := func(kind nftables.ChainType, rule step, families ...nftables.TableFamily) error {
		tries++
		c := &nftables.Conn{}
		for _, family := range families {
			table := c.AddTable(&nftables.Table{Family: family, Name: fmt.Sprint("probe", tries)})
			addChains(c, table, []chain{
				{"probe", kind, nftables.ChainHookPrerouting, nftables.ChainPriorityNATDest, [][]step{{rule}}},
			})
		}
		return c.Flush()
	}
	const inet, filter = nftables.TableFamilyINet, nftables.ChainTypeFilter
	switch err := try(filter, accept, inet); {
	case errors.Is(err, fs.ErrPermission): // a security module, and no missing feature
		return kernel.Capture
	case err != nil:
		return kernel.Tables
	}
	for feature, err := range map[kernel.Features]error{
		kernel.Redirect: try(nftables.ChainTypeNAT, redirect(mesh.DefaultPort), inet),
		kernel.Tracking: try(filter, hasBit(expr.CtKeyMARK, proxyMark), inet),
		kernel.Reject:   try(filter, reset, inet),
		kernel.AddressType: inAnyDialect(all, func(d dialect) error {
			return try(filter, d.toOwnAddress, d.families...)
		}),
	} {
		if err != nil {
			lacks |= feature
		}
	}
	if lacks == 0 {
		return kernel.Capture
	}
	return lacks
}
