package server

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/secrets/secret"
)

// Probes connects the owner's outside dependencies with those of the services. All fields are optional.
type Probes struct {
	Monitor *probe.Monitor // Run runs it
	// Own lists the dependencies that only the owner knows, such as its keys.
	Own func() []probe.Dependency
	// Degraded is like Disk.Degraded, for the problems that countersign check learns from those dependencies.
	Degraded func() []string
	// Upstream describes how the upstream CA is tried.
	Upstream func() probe.UpstreamCA
	// FetchBundle reads a partner's bundle as the leader would.
	FetchBundle func(context.Context, identity.Federation) (*identity.Bundle, error)
	// OwnToken reads this member's service account token in its own Kubernetes cluster.
	OwnToken func() ([]byte, error)
}

func (s *Server) runProbes(ctx context.Context) {
	<-s.started
	s.cfg.Probes.Monitor.Run(ctx, probe.Config{List: s.dependencies, Now: s.cfg.Now, Log: s.cfg.Log})
}

// dependencies lists all that this member may need, whether or not it leads.
func (s *Server) dependencies() (all []probe.Dependency) {
	p := &s.cfg.Probes
	if p.Own != nil {
		all = p.Own()
	}
	if s.cfg.Authority.Upstream != nil {
		var upstream probe.UpstreamCA
		if p.Upstream != nil {
			upstream = p.Upstream()
		}
		all = append(all, s.authority.Dependency(upstream))
	}
	if !s.caughtUp.Load() { // a state that is being replayed has deleted records and old passwords
		return all
	}
	return slices.Concat(all, s.kubeDependencies(), s.databases.Dependencies(), s.providers.Dependencies(),
		s.partners.Dependencies(p.FetchBundle))
}

func (s *Server) kubeDependencies() (all []probe.Dependency) {
	verifier := s.cfg.Verifier
	for _, k := range s.cfg.State.KubeClusters() {
		all = append(all, probe.Dependency{
			ID: probe.ID{Kind: probe.KubeCluster, Name: k.Name}, Version: fmt.Sprint(k.Revision),
			Local: k.Kubeconfig == "" && k.JWKSURL == "",
			Try: func(ctx context.Context) error {
				var token []byte
				if read := s.cfg.Probes.OwnToken; read != nil && k.Name == s.cfg.Home.Cluster {
					token, _ = read() // a member that is no pod has none
					defer clear(token)
				}
				return verifier.ProbeCluster(ctx, k.Name, token)
			},
		})
	}
	return all
}

func changesDependencies(c identity.Change) bool {
	return c.Reset || c.Bundle || c.KubeCluster != "" || c.Provider != "" || c.Federation != "" ||
		(c.Database != "" && c.Lease == "") || strings.HasPrefix(c.Secret, secret.DatabasePrefix)
}
