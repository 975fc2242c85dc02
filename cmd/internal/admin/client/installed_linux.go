package client

import "countersign.io/countersign/cmd/internal/admin/setup"

func memberConfigured(file string) bool { return setup.MemberConfigured(file) }
