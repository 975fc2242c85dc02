package server

import (
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/identities/acmeaccounts"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/databases"
)

// Secrets returns the service of secrets, for a port that authenticates its callers itself.
func (s *Server) Secrets() *secrets.Service { return s.secrets }

// Databases returns the service of database logins, for such a port.
func (s *Server) Databases() *databases.Service { return s.databases }

// ACME returns the service behind the ACME port.
func (s *Server) ACME() *acmeaccounts.Service { return s.accounts }

// Credentials returns the one check of credentials, for such a port.
func (s *Server) Credentials() *authn.Checker { return s.access.Credentials() }
