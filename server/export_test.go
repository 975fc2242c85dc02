package server

import (
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

// This file opens the package to the tests that run a whole member. They cannot be in it, because package world
// imports it.

const (
	FollowedStaleness = followedStaleness
	LeaderHeard       = leaderHeard
)

// WithoutLocalAdmin lets nobody use the admin socket.
func WithoutLocalAdmin(c *Config) { c.operator = func(uint32) bool { return false } }

// WithVerifier returns a server that can only read secrets, and that has another verifier.
func (s *Server) WithVerifier(v *kube.Verifier) *Server {
	other := &Server{cfg: s.cfg, secrets: s.secrets}
	other.cfg.Verifier = v
	return other
}

func (s *Server) ApplyChanges(changes []identity.Change)  { s.applyChanges(changes) }
func (s *Server) Checks() []checks.Runnable               { return s.checks() }
func (s *Server) ChecksForOtherMember() []checks.Runnable { return s.checksForOtherMember() }
func (s *Server) HasBeenReady() bool                      { return s.firstReady.Load() != nil }
func (s *Server) LoadAuthorities()                        { s.loadAuthorities() }
func (s *Server) RefreshHealth()                          { s.refreshHealth() }
