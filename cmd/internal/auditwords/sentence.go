package auditwords

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"countersign.io/countersign/api/words"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

const scheme = "spiffe://"

// pastTense has the verbs of phrases and of admins' actions.
var pastTense = map[string]string{
	"abort": "aborted", "acknowledge": "acknowledged", "activate": "activated", "add": "added", "advance": "advanced",
	"apply": "applied", "ban": "banned", "change": "changed", "check": "checked", "close": "closed",
	"confirm": "confirmed", "count": "counted", "create": "created", "delete": "deleted", "describe": "described",
	"destroy": "destroyed", "drop": "dropped", "evict": "evicted", "explain": "explained", "extend": "extended",
	"finish": "finished", "compare": "compared", "export": "exported", "roll": "rolled", "run": "ran",
	"begin": "began", "request": "requested", "search": "searched", "store": "stored",
	"forget": "forgot", "get": "got", "join": "joined", "leave": "left", "list": "listed", "log": "logged",
	"make": "made", "mint": "minted", "open": "opened", "prepare": "prepared", "preview": "previewed",
	"publish": "published", "put": "put", "query": "queried", "read": "read", "rebuild": "rebuilt",
	"record": "recorded", "refresh": "refreshed", "register": "registered", "rekey": "rekeyed", "remove": "removed",
	"renew": "renewed", "reread": "reread", "resume": "resumed", "revoke": "revoked", "rewrap": "rewrapped",
	"rotate": "rotated", "save": "saved", "see": "saw", "send": "sent", "set": "set", "sign": "signed",
	"start": "started", "taint": "tainted", "take": "took", "transfer": "transferred", "update": "updated",
	"use": "used", "watch": "watched", "write": "wrote",
}

// Names says how IDs are shortened. The zero value leaves them whole.
type Names struct {
	TrustDomain string            // whose workloads go by their paths
	Nodes       map[string]string // by their agents' IDs
}

// Sentence says who did what, as in "shop/web called shop/api 31 times". It leaves out the reason and the details.
// Callers choose many of the names, so one that could pass for a part of the sentence is in quotes.
func (n Names) Sentence(e *audit.Event) string {
	if t, ok := audit.TrafficOf(e); ok {
		return n.traffic(&t) + ", reported by " + n.caller(e)
	}
	actors, objects := splitSubjects(e)
	who, through := n.caller(e), ""
	if len(actors) > 0 {
		if e.Who.ID != "" && !slices.Contains(actors, e.Who.ID) {
			through = " through " + who
		}
		who = list(actors, n.short)
	}
	phrase := phraseOf(e.Action)
	if len(objects) == 0 {
		for _, dangling := range []string{" for", " of", " as", " to"} {
			phrase = strings.TrimSuffix(phrase, dangling)
		}
	} else if strings.HasSuffix(phrase, "SVID") {
		phrase += " for"
	}
	if e.Details.Get("dry_run") == "true" {
		phrase = "make a dry run to " + phrase
	}
	switch verb, _, _ := strings.Cut(phrase, " "); e.Outcome {
	case audit.OK:
		phrase = pastTense[verb] + phrase[len(verb):]
	case audit.Refused:
		phrase = "could not " + phrase // also if the object does not exist
	case audit.Failed:
		phrase = "failed to " + phrase
	default:
		phrase = "started to " + phrase
	}
	if len(objects) > 0 {
		phrase += " " + list(objects, n.object)
	}
	if e.Count > 1 {
		phrase += " " + times(e.Count)
	}
	return who + " " + phrase + through
}

// splitSubjects returns the identities for which the caller acted, and the other subjects. The subject of a refused
// request for an SVID is only the ID that somebody asked for.
func splitSubjects(e *audit.Event) (actors, objects []string) {
	group, _, _ := strings.Cut(string(e.Action), ".")
	byAdmin := e.Who.Kind == "operator" || e.Who.Kind == "admin" || e.Who.Kind == "self"
	getsName := e.Outcome == audit.OK &&
		(group == "issue" && e.Action != audit.IssueDownstream || group == "acme" || e.Action == audit.AttestNode)
	showsName := group == "secret" || group == "database"
	for i, s := range e.Subjects {
		// A caller chooses the name of a secret, which comes first.
		isName := i == 0 && showsName && e.Action != audit.VaultLogin && e.Action != audit.VaultLogout
		switch {
		case IsPlaceholder(string(e.Action), s):
		case s == e.Who.ID && (group == "agent" || len(e.Subjects) == 1 && e.Outcome != audit.OK):
		case !byAdmin && (getsName || showsName) && !isName && strings.HasPrefix(s, scheme):
			actors = append(actors, s)
		default:
			objects = append(objects, s)
		}
	}
	return actors, objects
}

// adminPhrases has the admins' actions whose names do not make a clear phrase.
var adminPhrases = map[string]string{
	// None of these gives a value or a key, so they must not read as if they did.
	"show_secret":     "list the versions of secret",
	"get_transit_key": "describe transit key",
	"get_backup_key":  "describe the backup key",

	"abort_migration":      "abort the migration from SPIRE",
	"acknowledge_loss":     "acknowledge the loss of audit records",
	"clock":                "read the member's clock",
	"confirm_backup":       "confirm a backup",
	"confirm_time":         "confirm the time",
	"count_holders":        "count the workloads of entries",
	"create_token":         "create join token",
	"diff":                 "compare files with the cluster",
	"drop_seal":            "drop old data keys",
	"examine":              "run the health checks",
	"finish_migration":     "finish the migration from SPIRE",
	"finish_upgrade":       "finish the upgrade",
	"list_events":          "search the audit log",
	"list_mesh":            "read the mesh status",
	"put_role_binding":     "set role binding",
	"put_secret":           "write secret",
	"query_audit":          "search the audit log",
	"read_for_sync":        "read a value to sync from secret",
	"revoke_token":         "revoke join token",
	"rewrap_seal":          "rewrap the data keys",
	"rollback_rotation":    "roll back the rotation of",
	"rotate":               "request a rotation of",
	"rotate_seal":          "rotate the data key",
	"save_backup":          "save a backup",
	"save_backup_with_key": "save a backup with their own key",
	"set_backup_key":       "set the backup key",
	"start_migration":      "begin a migration from SPIRE",
	"transfer_leader":      "transfer leadership to",
	"whoami":               "read their own identity and role",
}

// placeholders has the subjects that members record for calls that name no object.
var placeholders = map[string]string{
	"admin.apply": "files", "admin.diff": "files", "admin.create_token": "join token",
	"admin.finish_upgrade": "cluster", "admin.transfer_leader": "leadership", "admin.confirm_time": "clock",
	"admin.rotate_seal": "seal", "admin.rewrap_seal": "seal", "admin.drop_seal": "seal",
	"admin.save_backup": "backup", "admin.confirm_backup": "backup", "admin.set_log_level": "log level",
	"admin.get_backup_key": "backup", "admin.set_backup_key": "backup", "admin.save_backup_with_key": "backup",
	"admin.start_migration": "spire", "admin.finish_migration": "spire", "admin.abort_migration": "spire",
}

// IsPlaceholder reports whether a subject only repeats what the action says, as "files" does for admin.apply.
func IsPlaceholder(action, subject string) bool {
	return subject != "" && placeholders[action] == subject
}

// phraseOf makes the phrase of an admin's action from its name.
func phraseOf(a audit.Action) string {
	if phrase := listedPhrase(a); phrase != "" {
		return phrase
	}
	name, byAdmin := strings.CutPrefix(string(a), "admin.")
	verb, noun, _ := strings.Cut(name, "_")
	noun = strings.NewReplacer("_", " ", "kube", "Kubernetes", "acme", "ACME").Replace(noun)
	switch {
	case !byAdmin || Quote(name) != name:
	case adminPhrases[name] != "":
		return adminPhrases[name]
	case verb == "get" || verb == "show":
		return "read " + noun
	case strings.HasSuffix(name, "status"):
		return "read the " + strings.ReplaceAll(name, "_", " ")
	case pastTense[verb] != "":
		return strings.TrimSpace(verb + " " + noun)
	}
	return "make the call " + Quote(string(a)) + " for"
}

func (n Names) traffic(t *identity.Traffic) string {
	f := t.Flow
	f.From, f.To, f.Peer = n.short(f.From), n.short(f.To), Quote(f.Peer)
	from, to := words.TrafficEnds(&f)
	did := "called " + to
	switch {
	case t.Kind == identity.TrafficOpen:
		did = "was still connected to " + to
	case t.Kind == identity.TrafficCut:
		did = "was disconnected from " + to
	case t.Denied:
		did = "was not allowed to call " + to
	case t.Parsed: // its requests are the calls
		did = "connected to " + to
	}
	what := "port " + words.TrafficPort(t.Port)
	if t.Kind == identity.TrafficRequest {
		what = words.TrafficWhat(t.Kind, Quote(t.Method), Quote(t.Path)) + ", " + what
	}
	return fmt.Sprintf("%s %s %s (%s)", from, did, times(t.Count), what)
}

func times(n uint64) string {
	if n == 1 {
		return "once"
	}
	return strconv.FormatUint(n, 10) + " times"
}

func (n Names) caller(e *audit.Event) string {
	w, login := &e.Who, e.Details.Get(audit.LoginUIDKey)
	switch {
	case w.Kind == "self":
		return "the member"
	case w.UID != "" && login != "":
		return "a local admin (uid " + Quote(w.UID) + ", logged in as uid " + Quote(login) + ")"
	case w.UID != "":
		return "a local admin (uid " + Quote(w.UID) + ")"
	case w.Role != "":
		return n.short(w.ID) + " (" + Quote(w.Role) + ")"
	case w.ID != "":
		return n.short(w.ID)
	case w.Address != "":
		return "a caller at " + Quote(w.Address)
	}
	return "a caller"
}

// short names an identity that acts.
func (n Names) short(id string) string {
	if name := n.Nodes[id]; name != "" {
		return "node " + Quote(name)
	}
	path, own := strings.CutPrefix(id, scheme+n.TrustDomain+"/")
	if !own || path == "" || n.TrustDomain == "" {
		return Quote(id)
	}
	if rest, ok := strings.CutPrefix(path, identity.ReservedPath+"/"); ok {
		if kind, name, _ := strings.Cut(rest, "/"); slices.Contains([]string{"agent", "member", "person"}, kind) {
			return kind + " " + Quote(name)
		}
	}
	return Quote(path)
}

// object leaves an ID whole, because a secret or an entry may have the name of its path.
func (n Names) object(s string) string {
	if n.Nodes[s] != "" {
		return n.short(s)
	}
	return Quote(s)
}

func list(all []string, name func(string) string) string {
	out := make([]string, len(all))
	for i, s := range all {
		out[i] = name(s)
	}
	return strings.Join(out, ", ")
}

// Quote puts a text in quotes if it has a space, a quote, a comma or a character that is not printable.
func Quote(s string) string {
	if q := strconv.Quote(s); q[1:len(q)-1] != s || strings.ContainsFunc(s, unicode.IsSpace) ||
		strings.Contains(s, ",") {
		return q
	}
	return s
}
