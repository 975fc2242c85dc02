package dblogin

import (
	"slices"
	"testing"
)

func TestSettingIsQuoted(t *testing.T) {
	for want, s := range map[string]setting{
		`ALTER ROLE "r" SET "search_path" TO E'$user', E'A, "b', E'c'`: {"", "search_path", `"$user", "A, ""b",C`},
		`ALTER ROLE "r" SET "search_path" TO E''`:                      {"", "search_path", `""`},
		`ALTER ROLE "r" SET "DateStyle" TO E'ISO, DMY'`:                {"", "DateStyle", "ISO, DMY"},
		`ALTER ROLE "r" IN DATABASE "d""" SET "a.b" TO E'\\''; --'`:    {`d"`, "a.b", `\'; --`},
	} {
		if got := s.set("r"); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
	var p postgres
	if got := p.configuring("r", []setting{{"", "ROLE", "admin"}, {"", "session_authorization", "admin"}}); got != nil {
		t.Errorf("a login would begin as another role: %q", got)
	}
}

func TestChangedDefaults(t *testing.T) {
	const was = "header\n" + `["r", "7", "SELECT", "8", "false"]`
	names := oidNames{Schemas: map[string]string{"7": "s"}, Roles: map[string]string{"8": "r"}}
	const alter = `ALTER DEFAULT PRIVILEGES FOR ROLE "g" `
	const inSchema = alter + `IN SCHEMA "s" `
	for line, want := range map[string]string{
		`["S", "0", "USAGE", "0", "false"]`:      alter + `GRANT USAGE ON SEQUENCES TO PUBLIC`,
		`["r", "7", "INSERT", "8", "true"]`:      inSchema + `GRANT INSERT ON TABLES TO "r" WITH GRANT OPTION`,
		`["r", "9", "INSERT", "8", "false"]`:     "", // a schema that is gone is not all schemas
		`["r", "7", "INSERT", "9", "false"]`:     "", // nor is a role PUBLIC
		`["r", "7", "ALL; --", "8", "false"]`:    "",
		`["SET", "0", "lock_timeout", "1s", ""]`: "", // the group does not own the database
	} {
		changes := onlyIn(was+"\n"+line, was)
		if len(changes) != 1 {
			t.Fatalf("%s: the changes are %q", line, changes)
		}
		if got := names.statement("g", changes[0], true); got != want {
			t.Errorf("%s: got %q, want %q", line, got, want)
		}
	}
}

func TestSettingsForTheDatabaseApplyToAll(t *testing.T) {
	got := forAllDatabases([]setting{
		{"", "TimeZone", "UTC"}, {"", "work_mem", "1MB"}, {"shop", "timezone", "CET"}, {"other", "work_mem", "2MB"},
		{"", "session_replication_role", "origin"}, {"shop", "session_replication_role", "replica"},
	}, "shop", []string{"timezone", "work_mem"})
	want := []setting{
		{"", "work_mem", "1MB"}, {"", "timezone", "CET"}, {"other", "work_mem", "2MB"},
		{"", "session_replication_role", "origin"}, {"shop", "session_replication_role", "replica"},
	}
	if !slices.Equal(got, want) {
		t.Errorf("got the settings %v, want %v", got, want)
	}
}
