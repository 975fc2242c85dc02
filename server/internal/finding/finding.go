// Package finding names the record that a finding of countersign check is about. Code that decides about a finding,
// such as who may see it, reads the subject and never the finding's text.
package finding

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/checkup"
)

// The kinds of subjects. They are sent to other processes, so they must not change.
const (
	Entry        = "entry"
	Intention    = "intention"
	SecretPolicy = "secret_policy"
)

// SetSubject gives a subject to the finding that was just added to the report, unless the report had no room for it.
func SetSubject(x *checkup.Report, kind, key string) {
	if x.Omitted == 0 {
		x.Findings[len(x.Findings)-1].Subject = &adminv1.Finding_Subject{Kind: kind, Key: key}
	}
}
