package clidoc

import "countersign.io/countersign/cmd/internal/cli"

// exitCode is an exit code and what it means.
type exitCode struct {
	code    int
	meaning string
}

// exitCodes lists all exit codes, for docs/reference/commands.md.
func exitCodes() []exitCode {
	return []exitCode{
		{cli.ExitOK, "The command succeeded."},
		{
			cli.ExitFailure,
			"The command failed, and its message says why. `cluster status` and `check` also exit with 1 " +
				"if they find a problem, and `audit verify` if a record was altered.",
		},
		{cli.ExitUsage, "The command line, a file or a value is invalid. Nothing was changed."},
		{cli.ExitNotFound, "Something that you named, such as an entry or a secret, does not exist."},
		{cli.ExitDenied, "The caller is not authenticated, or lacks the permission."},
		{
			cli.ExitUnavailable,
			"The member or agent is unreachable, or cannot serve the request now. Try again, or try another member.",
		},
		{cli.ExitCallDenied, "`intention check` or `secret policy check` found that the request is denied."},
		{cli.ExitDiffers, "`diff` found that `apply` would change something."},
	}
}
