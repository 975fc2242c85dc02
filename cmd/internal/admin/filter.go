package admin

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

const idScheme = "spiffe://"

// idFields are the fields in which a record may have SPIFFE IDs or patterns of them.
var idFields = []string{"id", "ids", "spiffe_id", "from", "to", "agent", "endpoint_id"}

// filter holds the flags that narrow a list. A record must pass all of them.
type filter struct {
	id, owner string
	selectors []string
	exact     bool             // id must be the record's own pattern, and not only overlap it
	pattern   identity.Pattern // of id; empty if that is a name or a template
}

// filters says which filters a list has beside --id. It has those for which its records have fields.
type filters struct {
	byOwner    bool   // its records have the field managed_by
	bySelector bool   // its records have the field selectors
	unknown    string // the warning for an --id that matches no record, if the list has one
	given      filter
}

func (l *filters) addFlags(list *cobra.Command) {
	f, flags := &l.given, list.Flags()
	flags.Var(&onceFlag{&f.id}, "id",
		"only records that concern this SPIFFE ID or pattern, or whose own ID or name begins with this")
	cli.ReadFlags(flags, cli.AsID, "id")
	if l.byOwner {
		flags.Var(&onceFlag{&f.owner}, "owner", "only the records of this owner")
	}
	if l.bySelector {
		flags.StringSliceVarP(&f.selectors, "selector", "s", nil, "only records with this selector (repeatable)")
		cli.ReadFlags(flags, cli.AsSelector, "selector")
		_ = list.RegisterFlagCompletionFunc("selector", completeSelectors)
	}
}

// apply makes out print only the records that pass the given filters.
func (l *filters) apply(cmd *cobra.Command, out *cli.Output) error {
	f := &l.given
	if err := f.parse(); err != nil {
		return err
	}
	if f.id != "" || f.owner != "" || len(f.selectors) > 0 {
		out.Select(cli.Selection{Keep: func(all []cli.Record) ([]int, error) {
			byID := filter{id: f.id, pattern: f.pattern}
			if hint := l.unknownID(); hint != "" && len(byID.keep(all)) == 0 {
				warn(cmd, hint)
			}
			return f.keep(all), nil
		}})
	}
	return nil
}

// unknownID returns the warning for an --id that matches no record, or "" if an empty list is the answer.
func (l *filters) unknownID() string {
	switch id := l.given.id; {
	case id == "":
		return ""
	case l.unknown == "" && strings.HasPrefix(id, "/"):
		return fmt.Sprintf("--id %q is only a path, so no record matches. Give the whole SPIFFE ID, which begins "+
			"with %s and the trust domain", id, idScheme)
	}
	return l.unknown
}

// parse refuses a value that no record can have, because an empty list would read as an answer.
func (f *filter) parse() (err error) {
	for i, text := range f.selectors {
		s, err := identity.ParseSelector(text)
		if err != nil {
			return err
		}
		f.selectors[i] = string(s)
	}
	if strings.Contains(f.id, ":") && !strings.Contains(f.id, "{") {
		if f.pattern, err = identity.ParsePattern(f.id); err != nil && strings.Contains(f.id, ":/") {
			return fmt.Errorf("%w: --id %v", identity.ErrInvalid, err)
		}
	}
	return nil
}

func (f *filter) keep(all []cli.Record) (indexes []int) {
	for i, r := range all {
		selectors := texts(r.Fields["selectors"])
		lacks := func(s string) bool { return !slices.Contains(selectors, s) }
		owned := f.owner == "" || r.Fields["managed_by"] == f.owner
		if owned && !slices.ContainsFunc(f.selectors, lacks) && (f.id == "" || f.named(r) || f.concerns(r, selectors)) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// named reports whether one of a record's names begins with the filter's. A name such as a.b/c has been given a scheme.
func (f *filter) named(r cli.Record) bool {
	given := strings.ToLower(strings.TrimPrefix(f.id, idScheme))
	return !f.exact && slices.ContainsFunc(r.Names, func(name string) bool {
		return strings.HasPrefix(strings.ToLower(name), given) || strings.HasPrefix(ownPart(name), f.id)
	})
}

// concerns reports whether a record has, gives or covers one of the filter's IDs.
func (f *filter) concerns(r cli.Record, selectors []string) bool {
	var ids []string
	for _, field := range idFields {
		ids = append(ids, texts(r.Fields[field])...)
	}
	for _, domain := range texts(r.Fields["trust_domain"]) {
		ids = append(ids, idScheme+domain+"/*")
	}
	return slices.ContainsFunc(ids, func(id string) bool {
		switch {
		case id == f.id || id == string(f.pattern):
			return true
		case f.exact || f.pattern == "" || !strings.HasPrefix(id, idScheme):
			return false
		case strings.Contains(id, "{"):
			parsed, _ := identity.ParseSelectors(selectors) // without them, a placeholder stands for anything
			return identity.MayGive(id, parsed, f.pattern)
		}
		return f.pattern.Matches(id) || identity.Pattern(id).Matches(string(f.pattern))
	})
}

// texts returns the texts of a field of JSON that is a text or a list.
func texts(value any) (all []string) {
	switch v := value.(type) {
	case string:
		return []string{v}
	case []any:
		for _, item := range v {
			all = append(all, texts(item)...)
		}
	}
	return all
}
