package server

import "countersign.io/countersign/server/secrets"

// Secrets returns the service of secrets, for a port that authenticates its callers itself.
func (s *Server) Secrets() *secrets.Service { return s.secrets }
