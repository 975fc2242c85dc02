// Package reasontext words the fixed reasons of audit and traffic records for people. It is separate from package
// auditwords so that the proxy and the SDK do not depend on the audit log.
package reasontext

import (
	"cmp"

	"countersign.io/countersign/mesh/intention"
)

// reasons has the wording for people of each fixed reason. The stored texts cannot change, because they are in signed
// logs, and because released programs compare them.
var reasons = map[string]string{
	intention.ReasonAllowed:   "an intention allows the call",
	intention.ReasonDenied:    "an intention denies the call",
	intention.ReasonNoRule:    "no intention allows the call",
	intention.ReasonHTTPRules: "HTTP intentions decide each request",
	intention.ReasonNotHTTP:   "an HTTP intention applies, but the traffic is not HTTP",
	intention.ReasonAmbiguous: "an intention restricts paths, and the request's path is ambiguous",

	// Proxies report these.
	"the proxy has no valid rules":                   "the proxy has no valid intentions",
	"the SVID that the peer showed has ended":        "the peer's SVID has expired",
	"the directory gave no answer about the address": "service discovery did not answer for the address",
	"the directory refuses the address":              "service discovery reports that the address cannot be used",
	"an HTTP rule applies, and the port is checked only by connection": "an HTTP intention applies, " +
		"but only connections are checked on this port, not requests",
	"an HTTP rule now applies, and the connection was not parsed": "an HTTP intention now applies, " +
		"but the open connection was not being parsed as HTTP",
	"the mesh's handshake came after the program's greeting": "the mesh's TLS handshake arrived " +
		"after the application had sent its greeting",
	"the destination is outside the mesh, and neither a rule nor the annotation allows it": "the destination " +
		"is outside the mesh, and no intention or pod annotation allows it",
	"the rules about the destination are too many or unreadable": "the destination has too many intentions, " +
		"or they cannot be read",

	// The audit log records these about itself.
	"the last run ended in the middle of a record, which was cut": "the member stopped while writing a record, " +
		"so the incomplete record was removed",
	"a file is damaged, and was left as it is: countersign audit verify tells what is wrong with it": "an audit " +
		"file is damaged and was left unchanged. For details, run countersign audit verify",
	"whoever asked for these records had given up waiting: what they announce was not done": "the caller " +
		"stopped waiting before these records were written, so the actions in them were not performed",
	"the disk is full: decisions are refused until there is room; " +
		"refusals are recorded while the reserve lasts": "the disk is full, so requests are rejected until space " +
		"is freed. Denials are recorded until the reserved space runs out",
}

// Reword returns the wording of a fixed reason, and any other text unchanged.
func Reword(stored string) string { return cmp.Or(reasons[stored], stored) }
