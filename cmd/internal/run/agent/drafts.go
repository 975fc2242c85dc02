package agent

import (
	"context"
	"log/slog"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/broker"
	"countersign.io/countersign/workloadapi/csi"
	"countersign.io/countersign/workloadapi/wit"
)

// witSource is nil unless WIT-SVIDs are on.
func witSource(c config.AgentDrafts, a *agent.Agent, log *slog.Logger) workloadapi.WITSource {
	if !c.WIT {
		return nil
	}
	return wit.New(a, log)
}

// openBroker binds the Broker API's socket if c is not nil, and returns the function that serves it. driver may be nil.
func openBroker(c *config.AgentBroker, a *agent.Agent, api *workloadapi.Server, workloads workloadapi.Attestor,
	driver *csi.Driver, log *slog.Logger) (run func(context.Context) error, err error) {
	if c == nil {
		return func(context.Context) error { return nil }, nil
	}
	conf := broker.Config{
		Path: c.Socket, Allow: c.Allow, Own: a.Own, CheckChains: a.CheckChains, API: api, Attestor: workloads, Log: log,
		Watch: (&brokerVerdicts{withMembers: a.WithMembers, holds: a.Holds}).watch,
	}
	if driver != nil {
		conf.FindPod = driver.FindPod
	}
	s, err := broker.New(conf)
	if err != nil {
		return nil, err
	}
	return s.Run, nil
}
