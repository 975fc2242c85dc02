package client

import "countersign.io/countersign/cmd/internal/admin/setup"

func memberConfigured(file string) bool { return setup.MemberConfigured(file) }

func agentConfigured() bool { return setup.AgentConfigured(setup.AgentFile) }
