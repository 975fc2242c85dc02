// Package selfreport is the format in which the commands proxy, files and exec report their own failures, for
// countersign check. A report has a cause from a fixed list and the name of a file, secret or route. It never has an
// error's text, which could quote a secret or the output of a program.
//
// A report travels as traffic of the kind identity.TrafficFailed, and so has the proof of the reporter's SPIFFE ID and
// the limits of that traffic. Its other end is identity.Folded. An agent of 0.11.0 passes such traffic on, and a member
// of 0.11.0 ignores it.
package selfreport

import (
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// Cause says what has failed. The values travel between releases, so they must not change. They have no spaces.
type Cause string

// The causes of any command. The comments say what the name of a report is.
const (
	Settings      Cause = "settings"       // the command, or its configuration file: it is invalid
	Unreadable    Cause = "unreadable"     // a file that the command needs at its start
	OtherIdentity Cause = "other-identity" // the SPIFFE ID that the settings ask for, and the process does not have
	DiskFull      Cause = "disk-full"      // a directory
	NotWritable   Cause = "not-writable"   // a directory: its permissions or its mount forbid the write
	Write         Cause = "write"          // a directory: any other error
)

// The causes of files. The name is a directory.
const (
	Reload     Cause = "reload"
	Owner      Cause = "owner"       // the files' owner or group was not found
	AwaitOwner Cause = "await-owner" // the same, but it may be a dynamic user whose service has not run yet
	Federation Cause = "federation"  // a file wants the bundle of a trust domain that the entry does not federate with
	Token      Cause = "token"       // a JWT-SVID cannot be fetched
	Format     Cause = "format"      // the SVID does not fit a file's key_form, or its password_file is unusable
)

// The causes of exec. The name is a secret, or else as the comment says.
const (
	SecretDenied      Cause = "secret-denied"
	SecretMissing     Cause = "secret-missing"
	SecretUnavailable Cause = "secret-unavailable"
	SecretField       Cause = "secret-field" // NAME#FIELD
	SecretValue       Cause = "secret-value" // the value does not fit into a variable or a template
	Program           Cause = "program"      // the program, which cannot be started
)

// The causes of proxy, which exec runs too. The name is the address of a listener, or as the comment says.
const (
	Listen      Cause = "listen"
	Accept      Cause = "accept"
	OtherUser   Cause = "other-user"   // a local user may not use the listener
	UnknownUser Cause = "unknown-user" // the caller's user cannot be looked up, so its data is dropped
	ProgramDown Cause = "program-down" // the target of an inbound route takes no connection
	Hosts       Cause = "hosts"        // the annotation in which a pod lists a host name that does not resolve
	Intentions  Cause = "intentions"   // it has none that it can use; there is no name
)

// The causes of an outbound route. The name is ADDRESS,SPIFFE_ID, as in --outbound.
const (
	RouteUnresolved  Cause = "route-unresolved"
	RouteRefused     Cause = "route-refused"
	RouteUnreachable Cause = "route-unreachable"
	RouteReset       Cause = "route-reset" // an inbound proxy does that while its program is down
	RouteHandshake   Cause = "route-handshake"
	RouteOtherID     Cause = "route-other-id"
)

// maxName keeps a report within the length of a flow's reason.
const maxName = 220

const endedPrefix = "ended "

// Report says that something fails, or that it works again.
type Report struct {
	Cause Cause
	Name  string
	Ended bool
}

// Traffic returns the report of the workload with this SPIFFE ID. It shortens a long name.
func (r Report) Traffic(id string, now time.Time) identity.Traffic {
	name := identity.Printable(r.Name)
	name = strings.ToValidUTF8(name[:min(len(name), maxName)], "")

	reason := string(r.Cause) + " " + name
	if r.Ended {
		reason = endedPrefix + reason
	}
	flow := identity.Flow{Kind: identity.TrafficFailed, From: identity.Folded, To: id, Reason: reason}
	return identity.Traffic{Flow: flow, Count: 1, First: now, Last: now}
}

// Of returns the report that a flow carries, if it is one. The cause may be unknown, and the name may be any text.
func Of(f *identity.Flow) (r Report, ok bool) {
	if f.Kind != identity.TrafficFailed || f.From != identity.Folded || f.Port != 0 {
		return Report{}, false
	}

	reason, ended := strings.CutPrefix(f.Reason, endedPrefix)
	cause, name, ok := strings.Cut(reason, " ")
	return Report{Cause: Cause(cause), Name: name, Ended: ended}, ok
}
