package dblogin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// setting is a parameter's value for a role, as ALTER ROLE ... SET stores it. A role's members do not inherit it.
type setting struct {
	Database    string // empty: all
	Name, Value string
}

// listElement matches one name of a list, in quotes or bare.
var listElement = regexp.MustCompile(`"(?:[^"]|"")*"|[^,\s]+`)

// pgLiteral quotes a text, whatever standard_conforming_strings says.
func pgLiteral(text string) string {
	return "E'" + strings.NewReplacer(`'`, `''`, `\`, `\\`).Replace(text) + "'"
}

// splitList returns the names in a value such as search_path's.
func splitList(value string) []string {
	names := listElement.FindAllString(value, -1)
	for i, name := range names {
		if len(name) >= 2 && name[0] == '"' && name[len(name)-1] == '"' {
			names[i] = strings.ReplaceAll(name[1:len(name)-1], `""`, `"`)
		} else {
			names[i] = strings.ToLower(name)
		}
	}
	return names
}

// switchesRole reports whether a session would begin as another role, and so keep its rights after the login's end.
func (s setting) switchesRole() bool {
	return strings.EqualFold(s.Name, "role") || strings.EqualFold(s.Name, "session_authorization")
}

func (s setting) alter(role string) string {
	if s.Database == "" {
		return "ALTER ROLE " + pgQuote(role)
	}
	return "ALTER ROLE " + pgQuote(role) + " IN DATABASE " + pgQuote(s.Database)
}

func (s setting) reset(role string) string { return s.alter(role) + " RESET " + pgQuote(s.Name) }

// set returns the statement that gives a role this setting. PostgreSQL quotes each value of a list parameter itself.
func (s setting) set(role string) string {
	values := []string{s.Value}
	switch strings.ToLower(s.Name) {
	case "search_path", "temp_tablespaces", "local_preload_libraries", "session_preload_libraries":
		if names := splitList(s.Value); len(names) > 0 {
			values = names
		}
	}
	for i, v := range values {
		values[i] = pgLiteral(v)
	}
	return s.alter(role) + " SET " + pgQuote(s.Name) + " TO " + strings.Join(values, ", ")
}

// unlessRefused wraps a statement so that it does nothing if the broker may not run it, or if it names something that
// is invalid or gone. A failure that may pass, such as a timeout, still ends the transaction.
// So does an event trigger's error, or the group would never get a change such as a migration's REVOKE.
func unlessRefused(statement string) string { return unlessRefusedWhen("true", statement) }

// unlessRefusedWhen also skips the statement if an SQL condition is false. The context of an error quotes the statement
// and has a line for the enclosing block, so any further line comes from a trigger. The statement must therefore not be
// a block itself.
func unlessRefusedWhen(condition, statement string) string {
	return "DO " + pgLiteral(fmt.Sprintf(`DECLARE trace text; BEGIN
		IF %s THEN EXECUTE %s; END IF;
	EXCEPTION WHEN syntax_error_or_access_rule_violation OR data_exception OR invalid_schema_name
		OR invalid_catalog_name OR invalid_grant_operation OR feature_not_supported OR cant_change_runtime_param THEN
		GET STACKED DIAGNOSTICS trace = PG_EXCEPTION_CONTEXT;
		IF cardinality(string_to_array(trace, chr(10))) > %d THEN RAISE; END IF;
	END`, condition, pgLiteral(statement), strings.Count(statement, "\n")+2))
}

// settingsOf returns a role's settings.
func (p *postgres) settingsOf(ctx context.Context, role string) ([]setting, error) {
	rows, err := p.column(ctx, `SELECT json_build_object('Database', datname, 'Name', split_part(c, '=', 1),
		'Value', substr(c, strpos(c, '=') + 1)) FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole
		LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) c WHERE rolname = $1`, role)
	all := make([]setting, len(rows))
	for i, row := range rows {
		if json.Unmarshal([]byte(row), &all[i]) != nil { // its error may quote a value
			return nil, fmt.Errorf("cannot read the settings of role %s, because the server's response is malformed. "+
				"Check that the server is compatible with PostgreSQL", pgQuote(role))
		}
	}
	return all, err
}

// groupSettings returns the settings with which a login behaves like the group. Where search_path says "$user", they
// name the group. A path that is not the group's own is copied only if the group has a schema of its name, because
// the copy hides a later ALTER DATABASE from the login.
func (p *postgres) groupSettings(ctx context.Context) ([]setting, error) {
	all, err := p.settingsOf(ctx, p.target.Group)
	if err != nil {
		return nil, err
	}
	hasPath := false
	for i, s := range all {
		if strings.EqualFold(s.Name, "search_path") {
			all[i].Value = p.namingGroup(s.Value)
			hasPath = hasPath || s.Database == "" || s.Database == p.target.Database
		}
	}
	if hasPath {
		return all, nil
	}
	if has, err := p.finds(ctx, "SELECT 1 FROM pg_namespace WHERE nspname = $1", p.target.Group); !has {
		return all, err
	}
	path, err := p.databaseSearchPath(ctx)
	if named := p.namingGroup(path); named != path {
		all = append(all, setting{p.target.Database, "search_path", named})
	}
	return all, err
}

// isUserSetting is the SQL condition that any session may change the setting whose name, in lower case, is in the
// column "name". A setting that pg_settings does not list never counts. It may be an application's own, but it may as
// well be a superuser's setting of a library that this session has not loaded, such as pgaudit.log.
const isUserSetting = `EXISTS (SELECT FROM pg_settings known(listed) WHERE lower(listed) = name AND context = 'user')`

// loginSettings returns the settings that a new login gets.
func (p *postgres) loginSettings(ctx context.Context) ([]setting, error) {
	all, err := p.groupSettings(ctx)
	if err != nil {
		return nil, err
	}

	var names []string
	for _, s := range all {
		if s.Database == p.target.Database {
			names = append(names, strings.ToLower(s.Name))
		}
	}
	if len(names) == 0 {
		return all, nil
	}
	userSettings, err := p.column(ctx, "SELECT name FROM unnest(string_to_array($1, ',')) name WHERE "+isUserSetting,
		strings.Join(names, ","))
	return forAllDatabases(all, p.target.Database, userSettings), err
}

// forAllDatabases turns the settings for one database into settings for all, which have the same effect there. A dump
// names every role that has a setting for the dumped database, and its restore fails once such a login is gone. That is
// safe only for the userSettings, which a login could give itself anywhere. Any other, such as one that turns logging
// off, must not reach other databases.
func forAllDatabases(settings []setting, database string, userSettings []string) (out []setting) {
	widens := func(s setting) bool {
		return s.Database == database && slices.Contains(userSettings, strings.ToLower(s.Name))
	}
	for _, s := range settings {
		overridden := s.Database == "" && slices.ContainsFunc(settings, func(other setting) bool {
			return widens(other) && strings.EqualFold(other.Name, s.Name)
		})
		if widens(s) {
			s.Database = ""
		}
		if !overridden {
			out = append(out, s)
		}
	}
	return out
}

// namingGroup returns a search_path with the group's name in place of "$user".
func (p *postgres) namingGroup(path string) string {
	names := splitList(path)
	if !slices.Contains(names, "$user") {
		return path
	}
	for i, name := range names {
		if name == "$user" {
			name = p.target.Group
		}
		names[i] = pgQuote(name)
	}
	return strings.Join(names, ", ")
}

// databaseSearchPath returns the search_path of a role that has none of its own.
func (p *postgres) databaseSearchPath(ctx context.Context) (string, error) {
	// In PostgreSQL's order of precedence. The broker's own setting hides the server's, so the default stands for that.
	found, err := p.column(ctx, `SELECT CASE WHEN rolname = current_user THEN '"$user", public'
			ELSE substr(c, strpos(c, '=') + 1) END
		FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase,
			unnest(setconfig) c
		WHERE split_part(c, '=', 1) = 'search_path' AND (setrole = 0 OR rolname = current_user)
			AND (setdatabase = 0 OR datname = current_database())
		ORDER BY rolname IS NOT DISTINCT FROM current_user, setdatabase = 0 LIMIT 1`)
	if err != nil || len(found) > 0 {
		return strings.Join(found, ""), err
	}
	// Only a session that does not override the server's value can see it. It runs nothing that a path could redirect.
	c, err := pgConfig(p.target, p.password)
	if err != nil {
		return "", err
	}
	delete(c.RuntimeParams, "search_path")
	other := &postgres{}
	if other.conn, err = pgConnect(ctx, c); err != nil {
		return "", err
	}
	defer other.close()
	found, err = other.column(ctx, "SHOW search_path")
	return strings.Join(found, ""), err
}

// configuring returns the statements that give a login the settings that the broker is able to give.
func (p *postgres) configuring(user string, settings []setting) (statements []string) {
	if p.asGroup {
		statements = append(statements, setting{Name: "role", Value: p.target.Group}.set(user))
	}
	for _, s := range settings {
		if !s.switchesRole() {
			statements = append(statements, unlessRefused(s.set(user)))
		}
	}
	return statements
}

// warnOfSettings names the wanted settings that a new login lacks. It leaves out their values, which may be secret.
func (p *postgres) warnOfSettings(ctx context.Context, user string, wanted []setting) error {
	if len(wanted) == 0 {
		return nil
	}
	got, err := p.settingsOf(ctx, user)
	for _, s := range wanted {
		if err != nil || slices.ContainsFunc(got, func(g setting) bool {
			return g.Database == s.Database && strings.EqualFold(g.Name, s.Name)
		}) {
			continue
		}
		advice := "to let the management account copy it (PostgreSQL 15 or later), run this SQL: `GRANT SET ON " +
			"PARAMETER " + pgQuote(s.Name) + " TO " + pgQuote(p.target.User) + "`"
		if s.switchesRole() {
			advice = "with that setting, a session would keep the other role's privileges after its login is dropped"
		}
		p.warnings = append(p.warnings, Advice{
			Problem: "logins do not get the group's setting " + pgQuote(s.Name), Remedy: advice,
			Fault: !s.switchesRole(),
		})
	}
	return err
}

// adviseOnSettings names the group's settings that a new login would not get.
func (p *postgres) adviseOnSettings(ctx context.Context) ([]Advice, error) {
	p.warnings = nil
	settings, err := p.settingsOf(ctx, p.target.Group)
	if err != nil || len(settings) == 0 {
		return p.warnings, err
	}

	model := Username(NewID())
	err = p.beginTrial(ctx, model, p.configuring(model, settings))
	if err == nil {
		err = p.warnOfSettings(ctx, model, settings)
	}
	return p.warnings, errors.Join(err, p.exec(ctx, "ROLLBACK"))
}
