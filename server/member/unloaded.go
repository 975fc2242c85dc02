package member

import (
	"context"
	"reflect"
	"slices"
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// examineUnloaded reports the settings that were changed on disk after the member had started. It names no value,
// because every admin of the cluster can read findings.
func (m *member) examineUnloaded(ctx context.Context, x *checks.Report) {
	if !m.canRereadSettings() {
		return
	}
	onDisk, err := config.LoadServer(m.configPath)
	if err != nil {
		return // the check next-start reports that
	}

	changed := changedSettings("", reflect.ValueOf(*m.c), reflect.ValueOf(*onDisk))
	changed = slices.DeleteFunc(changed, func(name string) bool {
		return name == "join_token_file" || name == "backup.restore" // they count only for a member without data
	})
	if len(changed) == 0 || m.firstFaultOfStart(ctx) != nil { // next-start then warns against a restart
		return
	}

	x.Put(finding.Finding{
		Severity: checks.Notice,
		Subject:  place.Member(m.c.Name),
		Problem: "the member has not loaded the settings that are now on its disk. A restart would change " +
			strings.Join(changed, ", "),
		Remedy: "if the change is intended, restart the member. Restart only one member at a time. Otherwise, undo " +
			"the change, or it will take effect at the next start",
	})
}

// changedSettings returns the paths of the settings that differ between two values of one type. It compares parsed
// values, so comments, the order of lines and a default that is spelled out make no difference.
func changedSettings(path string, loaded, onDisk reflect.Value) (changed []string) {
	switch loaded.Kind() {
	case reflect.Pointer:
		if !loaded.IsNil() && !onDisk.IsNil() {
			return changedSettings(path, loaded.Elem(), onDisk.Elem())
		}
	case reflect.Slice, reflect.Map:
		if loaded.Len()+onDisk.Len() == 0 {
			return nil
		}
	case reflect.Struct:
		for _, f := range reflect.VisibleFields(loaded.Type()) {
			name, _, _ := strings.Cut(f.Tag.Get("yaml"), ",")
			if name != "" && name != "-" && f.IsExported() {
				changed = append(changed, changedSettings(strings.TrimPrefix(path+"."+name, "."),
					loaded.FieldByIndex(f.Index), onDisk.FieldByIndex(f.Index))...)
			}
		}
		return changed
	}

	if reflect.DeepEqual(loaded.Interface(), onDisk.Interface()) {
		return nil
	}
	return []string{path}
}
