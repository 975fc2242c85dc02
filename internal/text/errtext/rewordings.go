package errtext

// rewording replaces one text.
//
// frozen is a format string of the source, or a part of one, with %v for each of its verbs. It must be specific enough
// not to occur in an unrelated message. shown refers to the values as $1, $2 and so on.
type rewording struct{ frozen, shown string }

// rewordings lists the unclear texts that released programs match, with what is shown instead. Package oldtext says who
// matches them. Any other text is changed where it is made.
var rewordings = []rewording{
	{"no entry matches the workload; it has [", "no entry matches the workload. Its selectors are ["},
	{"the join has lapsed", "the members' access to the Kubernetes cluster is no longer valid"},
	{"it is locked, and stays because ", "the login is locked, but cannot be dropped yet because "},
	{
		"it is managed by %v, which puts it back as it was: change that instead",
		"this record is managed by $1. The next apply or sync will undo your change, so edit the source instead",
	},
}
