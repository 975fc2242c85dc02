package cli

import (
	"time"

	"countersign.io/countersign/internal/parse/typed"
)

// KeptLifetime returns what the confirmation of a secret's new version adds if that version has taken its lifetime from
// the previous one. It is empty for 0 seconds.
func KeptLifetime(seconds int64) string {
	if seconds == 0 {
		return ""
	}
	return ". It keeps the previous version's lifetime of " + typed.Format(time.Duration(seconds)*time.Second) +
		". For a version that does not expire, use --ttl 0"
}
