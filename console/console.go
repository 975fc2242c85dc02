// Package console serves the pages of "countersign console" to one operator's browser on the same machine. It knows
// only the admin API and only reads, so roles and the audit log apply as they do to a command.
//
// page.go says how a page is declared, text.go lists the functions of templates, and static/console.css begins with
// the classes that they use.
package console
