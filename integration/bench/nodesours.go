package main

import (
	"context"
	"fmt"
	"sync"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// nodesYAML keeps the limits for one address from slowing agents that would each have their own.
const nodesYAML = "shared_addresses: [127.0.0.1]\n"

// ourNodes is Countersign as a fleetProduct.
type ourNodes struct{ *stage }

func (b *bench) nodes(ctx context.Context, s *stage) error {
	f := &nodeFleet{bench: b, fleetProduct: ourNodes{s}}
	f.report = func(key, text string) { b.result(key).add(check{}, "%s", text) }
	return f.measure(ctx)
}

func (o ourNodes) startNodes(ctx context.Context, n int) (nodes []fleetNode, err error) {
	leader, err := o.leader(ctx)
	if err != nil {
		return nil, err
	}
	if err := each(ctx, 0, n*entriesPerNode, 64, func(ctx context.Context, i int) error {
		node := i / entriesPerNode
		path, uid := nodeEntry(node, i%entriesPerNode)
		_, err := o.create(ctx, leader, path, fmt.Sprint("agent:label:node:", node), fmt.Sprint("unix:uid:", uid))
		return err
	}); err != nil {
		return nil, err
	}
	for node := range n {
		o.c.AgentTokenFlags = []string{"--label", fmt.Sprint("node=", node)}
		a, err := o.c.StartAgent(ctx, "")
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, fleetNode{a.PID(), a.Endpoint()})
	}
	return nodes, nil
}

func (o ourNodes) serverPIDs() []int { return o.memberPIDs() }

// createEverywhere connects anew, because an old connection would wait out its backoff after a restart.
func (o ourNodes) createEverywhere(ctx context.Context, path string) error {
	admin, done, err := o.c.Members[0].AdminConn()
	if err != nil {
		return err
	}
	defer done()
	entry := &adminv1.Entry{Selectors: ownSelectors(), SpiffeId: "spiffe://" + trustDomain + path}
	_, err = admin.CreateEntry(ctx, entry)
	return err
}

func (o ourNodes) stopServers() {
	var all sync.WaitGroup
	for _, m := range o.c.Members {
		all.Go(m.Stop)
	}
	all.Wait()
}

func (o ourNodes) launchServers() error {
	for _, m := range o.c.Members {
		if err := o.c.LaunchMember(m); err != nil {
			return err
		}
	}
	return nil
}
