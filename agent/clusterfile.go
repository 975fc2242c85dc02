package agent

import (
	"context"
	"errors"
	"sync/atomic"

	"countersign.io/countersign/agent/internal/state"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// An agent that attests by a certificate or a TPM needs no persistent key. But its configured servers and CA pin go out
// of date while it runs, as members are replaced and roots rotate. So it keeps the current ones in Config.KeyFile.

const clusterUnsaved = "cannot remember the members and roots, so after a reboot the agent may depend on its " +
	"configured servers and CA pin. Set the top-level key_file to a new path on a disk that the agent's user can write"

// clusterMemory is the agent's use of that file.
type clusterMemory struct {
	changed retry.Signal
	fault   atomic.Pointer[string] // why the file is not up to date; nil: it is

	// Owned by recallCluster, and then by rememberCluster.
	file   state.ClusterFile // without a path if the agent keeps no such file
	anchor string
	// The servers setting has changed. The members in the state directory are then ignored too. Otherwise a restart
	// would save them together with the new setting, and the setting would never take effect.
	newServers bool
	// The remembered members, if only their roots were rejected. An address grants nothing, because the configured
	// anchors verify whoever answers there.
	fallback []string
}

// lastingKeyFile returns KeyFile if the agent keeps a persistent key in it.
func (cfg *Config) lastingKeyFile() string {
	if _, join := cfg.Credential.(*joinToken); join || cfg.needsKey() {
		return cfg.KeyFile
	}
	return ""
}

// recallCluster reads what an earlier process knew. The state directory is read later, and takes precedence.
func (a *Agent) recallCluster() {
	m := &a.memory
	if m.file.Path == "" {
		return
	}
	m.anchor = a.anchor()

	// A file that cannot be written is still worth reading, unless it is another agent's. rememberCluster reports the
	// errors of both steps.
	if err := m.file.Lock(); errors.Is(err, durable.ErrLocked) {
		return
	}
	saved, _ := m.file.Read()
	if saved == nil {
		return
	}
	m.newServers = !saved.HasServers(a.cfg.Servers)

	t, err := trust.NewBundles(nil, saved.Bundle.TrustDomain, a.compromised.Filter(saved.Bundle), nil)
	if err == nil {
		err = a.acceptSaved(t, saved.Anchor)
	}
	if err != nil {
		a.log.Warn("ignoring the remembered roots", "path", m.file.Path, "error", err)
		sameDomain := a.cfg.TrustDomain.IsZero() || a.cfg.TrustDomain == saved.Bundle.TrustDomain
		if sameDomain && !m.newServers {
			m.fallback = saved.Members
		}
		return
	}

	a.before.Store(t)
	if !m.newServers {
		a.setMembers(saved.Members)
	}
}

// rememberCluster keeps the file up to date until ctx ends. The timer restores a file that was removed, and notices a
// new bundle_file.
func (a *Agent) rememberCluster(ctx context.Context) {
	m := &a.memory
	if m.file.Path == "" {
		return
	}

	task.Task{
		Name: "remember the members and roots", ReportedBy: "the note on key_file",
		Log: a.log, Message: clusterUnsaved, Wake: m.changed,
	}.Every(ctx, state.RetryKeyFile, func(context.Context) error {
		err := m.file.Save(a.currentCluster())
		if err != nil {
			m.fault.Store(new(clusterUnsaved + ". Cause: " + err.Error()))
		}
		if err != nil || m.fault.Swap(nil) != nil {
			a.reportChanged.Notify()
		}
		return err
	})

	if err := m.file.Save(a.currentCluster()); err != nil {
		a.log.Warn(clusterUnsaved, "error", err)
	}
}

// currentCluster returns nil until a member has admitted the agent, so that a start with a mistyped pin or address
// erases nothing.
func (a *Agent) currentCluster() *state.Cluster {
	admitted, t := a.own.Load() != nil, a.bundles.Load()
	serversUntried := (a.memory.newServers || a.memory.fallback != nil) && a.link.Members() == nil
	if !admitted || t == nil || serversUntried {
		return nil
	}

	// An operator may replace bundle_file to end the trust in a stolen root while the agent is cut off. If the old
	// roots were saved under the new file's name, the next start would not notice the change, and trust them again.
	if anchor := a.anchor(); anchor != a.memory.anchor && a.vouched(t) {
		a.memory.anchor = anchor
	}
	return &state.Cluster{Anchor: a.memory.anchor, Servers: a.cfg.Servers, Members: a.link.Members(), Bundle: t.Own}
}

// faults tells an operator why the agent might not return from a reboot.
func (m *clusterMemory) faults() []string {
	if fault := m.fault.Load(); fault != nil {
		return []string{*fault}
	}
	return nil
}
