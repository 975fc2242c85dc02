package secretcopy

import "time"

// ReconnectTime is how long an agent or a sidecar may need to report to a member that has become available.
const ReconnectTime = 30 * time.Second

// These limits apply to an agent's report of the versions that its workloads hold.
const (
	// MaxHeldBytes bounds the sum of HeldBytes. It keeps a report below gRPC's limit of 4 MiB, and holds about 16,000
	// typical items.
	MaxHeldBytes = 3 << 20
	// MaxVersionID exceeds the length of every ID that a member gives a version.
	MaxVersionID = 128
)

// HeldBytes is at least the encoded size of one item of a report.
func HeldBytes(name, spiffeID, versionID string) int {
	const numbersAndFraming = 64
	return len(name) + len(spiffeID) + len(versionID) + numbersAndFraming
}

// These are the states of a holder in the admin API.
const (
	Current = "current" // It has the newest version.
	Old     = "old"     // It has another version.
	Silent  = "silent"  // Its agent has stopped reporting.
	Unknown = "unknown" // It has read the secret, but nothing reports what it has now.
)
