// Package oldtext lists the words in our messages by which released programs make a decision. Those programs cannot be
// changed, so a message that loses its words breaks them silently when they talk to this release.
//
// Each text has a test that takes the message from the code that produces it, and passes it to Check. The words around
// a text may change freely. An entry may be deleted when the programs that it names can no longer meet this release.
package oldtext

import (
	"strings"
	"testing"
)

// Text is one promise.
type Text struct {
	Words string
	Match Match
	By    string // the programs that look for the words
	Why   string // what goes wrong if they do not find them
}

// Match says where in a message the words must be.
type Match string

// The ways to match.
const (
	Contains   Match = "contain"
	BeginsWith Match = "begin with"
	Equals     Match = "be exactly"
)

// JoinLapsed is matched where an agent ends a proxy's stream, because no code travels with that error.
var JoinLapsed = Text{
	"the join has lapsed", Contains, "proxies, also of this release",
	"they make calls wait for an answer that cannot come",
}

// Managed is the warning about a change to a record whose manager is "shop". The command line builds the same text, and
// compares it with the member's.
var Managed = Text{
	"it is managed by shop, which puts it back as it was: change that instead", Equals,
	"the intention commands, also of this release",
	"--strict rejects a file that changes the intentions that it manages",
}

// NoSecret must be followed by the secret's name, and by nothing else.
var NoSecret = Text{
	"not found: secret ", Equals, "the command line",
	"it does not say how to list the secrets",
}

// These texts are stored, or travel where there is no room for a code. They are formats, which this release reads too.
var (
	// NoEntry must be followed by the selectors and a closing bracket. Only "permission denied: " may precede it.
	NoEntry = Text{
		"permission denied: no entry matches the workload; it has [", BeginsWith,
		"members, agents and the console, in errors and in stored audit records",
		"countersign entry explain does not find the selectors of a workload that was denied",
	}
	// LogStart must be followed by a time in RFC 3339, and by nothing else.
	LogStart = Text{
		"its audit log reaches back only to ", Contains, "countersign mesh status and the console",
		"they treat a young audit log as a member whose answer is missing",
	}
	LeaseWaits = Text{
		"it is locked, and stays because ", BeginsWith, "members, in the replicated state",
		"they count a database login that only waits for its objects as one that they fail to delete",
	}
	MemberStopping = Text{
		"this member is stopping", Equals, "a leader that hands over its leadership",
		"it reports an unknown outcome, and does not ask the next member",
	}
	RuleDenies = Text{"a rule denies it", Equals, trafficReaders, trafficMisread}
	NoRule     = Text{"no rule allows it", Equals, trafficReaders, trafficMisread}
	NotHTTP    = Text{"an HTTP rule applies, and this is not HTTP", Equals, trafficReaders, trafficMisread}
	Ambiguous  = Text{"a path rule applies, and the path is ambiguous", Equals, trafficReaders, trafficMisread}
)

const (
	trafficReaders = "countersign mesh status and the simulation of intentions, in the traffic that proxies report"
	trafficMisread = "they take the denial for one that no intention can change"
)

// Check fails the test if the message breaks the promise.
func (x Text) Check(t testing.TB, message string) {
	t.Helper()
	kept := message == x.Words
	switch x.Match {
	case Contains:
		kept = strings.Contains(message, x.Words)
	case BeginsWith:
		kept = strings.HasPrefix(message, x.Words)
	}
	if !kept {
		t.Errorf("got the message %q, but it must %s %q.\nThese words are matched by %s. Otherwise, %s.\n"+
			"Change the message back, and leave the list in internal/testing/oldtext as it is.",
			message, x.Match, x.Words, x.By, x.Why)
	}
}

// Then returns the promise with the value that must follow its words.
func (x Text) Then(value string) Text {
	x.Words += value
	return x
}
