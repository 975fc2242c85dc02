package agent

import (
	"context"
	"crypto/x509"
	"errors"
	"log/slog"
	"path/filepath"
	"time"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api"
	"countersign.io/countersign/api/distrust"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// This file keeps the agent from trusting a compromised key again when its cluster is restored from an earlier backup.

// compromisedRetry is the delay after a failed write of the list.
const compromisedRetry = 30 * time.Second

const compromisedUnsaved = "cannot save the list of compromised keys, so the agent may forget them at its next restart"

// ownBundle converts the trust domain's bundle as a member sent it. It learns which keys are compromised, and removes
// all such keys.
func (a *Agent) ownBundle(w *workloadv1.Bundle) (*identity.Bundle, error) {
	b, err := api.BundleFromWire(w)
	if err != nil {
		return nil, err
	}
	if a.compromised.Add(w.CompromisedKeys...) {
		a.jwts.Purge()
		a.newCompromise.Notify()
	}
	clean := a.compromised.Filter(b)
	if held := a.bundles.Load(); clean != b && (held == nil || held.Own.Sequence < b.Sequence) {
		a.log.Error("the cluster trusts a key that was revoked as compromised, and this agent rejects that key. If " +
			"the cluster was restored from a backup, revoke the key again. To find the key, run: `countersign check`")
	}
	return clean, nil
}

// CheckChains returns an error unless one of a peer's verified chains is free of revoked keys, and its SVID is not
// revoked. Verifying by the bundle of Own is not enough below an upstream, whose root stays trusted.
func (a *Agent) CheckChains(chains [][]*x509.Certificate) error {
	if len(chains) > 0 && len(chains[0]) > 0 && a.isRevoked(chains[0][0]) {
		return errRevoked
	}
	return a.compromised.CheckChains(chains)
}

// compromisedFiles returns where the list is stored: beside each saved bundle.
func (a *Agent) compromisedFiles() (paths []string) {
	if a.cfg.StateDir != "" {
		paths = append(paths, filepath.Join(a.cfg.StateDir, distrust.FileName))
	}
	if a.cfg.KeyFile != "" {
		paths = append(paths, a.cfg.KeyFile+".compromised")
	}
	return paths
}

// loadCompromised reads the list, and applies it to the configured bundle, which may be older than the revocations.
func (a *Agent) loadCompromised() {
	for _, path := range a.compromisedFiles() {
		if err := a.compromised.Load(path); err != nil {
			a.log.Error("cannot read the saved list of compromised keys, so the agent relies on the list that "+
				"members send", "error", err)
		}
	}
	configured := a.bundles.Load()
	if configured == nil || len(a.compromised.Hashes()) == 0 {
		return
	}
	clean, err := trust.NewBundles(nil, configured.Domain, a.compromised.Filter(configured.Own), nil)
	if err != nil { // no root is left
		clean = nil
	}
	a.configured = clean
	a.bundles.Store(clean)
}

// runCompromised saves the list whenever it grows, until ctx ends.
func (a *Agent) runCompromised(ctx context.Context) {
	task.Task{
		Name: "save the list of compromised keys", Log: a.log, Level: slog.LevelError, Message: compromisedUnsaved,
		Backoff: retry.Backoff{Min: compromisedRetry, Max: compromisedRetry}, Wake: a.newCompromise,
	}.Every(ctx, task.OnWake, func(context.Context) error { return a.saveCompromised() })
}

func (a *Agent) saveCompromised() (err error) {
	for _, path := range a.compromisedFiles() {
		err = errors.Join(err, a.compromised.Save(path))
	}
	return err
}
