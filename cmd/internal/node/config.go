package node

import (
	"context"
	"path/filepath"

	"countersign.io/countersign/cmd/internal/configcheck"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/cmd/internal/service"
)

// preflight adds what the agent's start would find to a report.
func preflight(ctx context.Context, r *configcheck.Report) error {
	r.NotChecked = append(r.NotChecked, "whether the members accept the agent's attestation credential")
	home := ""
	if filepath.IsAbs(r.Agent.KeyFile) {
		home = filepath.Dir(r.Agent.KeyFile)
	}
	return service.Inspect(ctx, "countersign-agent", r.File, home, func(v service.View) error {
		faults, doubts := runagent.Preflight(ctx, r.Agent, v.Writable)
		return r.Judge(faults, doubts, v.Exact)
	})
}
