# Runs one unit of the tests of Redis against the gateway, in the source directory of Redis:
#
#     tclsh redis_units.tcl PORT UNIT
#
# It prints one line for each test: the outcome, the name and the details, with tabs between them. A test is
# `out of scope` if the gateway has refused one of its commands as unknown, if it reads a statistic that INFO does not
# have, or if Redis itself does not run it against an external server.

lassign $argv gateway_port unit

# The rest of this file starts a pool of test processes, which is not needed here.
set helper [read [open tests/test_helper.tcl]]
eval [string range $helper 0 [string first "# parse arguments" $helper]-1]
set ::host 127.0.0.1
set ::port $gateway_port
set ::test_server_fd stdout
foreach setting {external durable ignoreencoding ignoredigest} {set ::$setting 1}
fconfigure stdout -buffering line -encoding utf-8

set ::lack {} ;# what the present test needs, and the gateway does not have
set ::has_failed 0
set ::protocol 2
set ::REPLY_WAIT_MS 30000

proc send_data_packet {channel status data {elapsed 0}} {
    if {$status eq "testing"} {
        set ::lack {} ;# the harness has just sent DEBUG LOG
        return
    }
    set lines [split $data \n]
    regsub { in tests/\S+$} [lindex $lines 0] {} name
    set details [string range [join [lrange $lines 1 end]] 0 400]
    set outcome [dict get {ok passed err different ignore {out of scope}} $status]
    if {$::lack ne {}} {lassign [list {out of scope} $::lack] outcome details}
    set ::has_failed [expr {$outcome ne "passed"}]
    puts [join [list $outcome $name $details] \t]
}

proc attach_to_replication_stream {} {r sync}
proc run_solo {name code} {uplevel 1 $code}

# The units begin with commands that tune the encodings of Redis. They change no reply, so they are left out.
rename r r_of_redis
proc r {args} {
    if {[regexp {^config [gs]et (list-|save|proto-max|client-query)|^debug (quicklist-packed|set-disable)} $args]} {
        return OK
    }
    if {$::cur_test eq {} && $args eq "function flush"} return
    if {[lindex $args 0] eq "hello"} {set ::protocol [lindex $args 1]}
    r_of_redis {*}$args
}

rename status status_of_redis
proc status {client field} {
    set value [status_of_redis $client $field]
    if {$value eq {}} {
        set ::lack "INFO $field"
        error "no such field"
    }
    return $value
}

rename ::redis::redis_read_reply ::redis::read_reply_of_redis
proc ::redis::redis_read_reply {id channel} {
    set timer [after $::REPLY_WAIT_MS {set ::is_readable 0}]
    fileevent $channel readable {set ::is_readable 1}
    vwait ::is_readable
    fileevent $channel readable {}
    after cancel $timer
    if {!$::is_readable} {error "no reply has arrived"}
    set code [catch {read_reply_of_redis $id $channel} reply]
    if {[regexp {unknown command '([^']*)': the gimmal} $reply -> name] && ![regexp {^NO|^FOO} $name]} {
        if {$::lack eq {}} {set ::lack $name}
        error $reply ;# also for a raw reply, or the test would wait for its further lines
    }
    return -code $code $reply
}

# A failed test leaves connections blocked or in MULTI, which would let the next tests fail too. The new connection
# gets the protocol and the mode of reading that the group of tests has chosen.
rename test test_of_redis
proc test {args} {
    set last_id $::redis::id
    set is_raw [expr {$::servers ne {} && [r readingraw]}]
    uplevel 1 [list test_of_redis {*}$args]
    if {$::has_failed && $::servers ne {}} {
        foreach id [array names ::redis::fd] {
            if {$id > $last_id && "::redis::redisHandle$id" ne [srv 0 client]} {::redis::redisHandle$id close}
        }
        reconnect
        if {$is_raw} {
            r hello $::protocol
            r readraw 1
        }
    }
    set ::lack {}
}

set ::curfile tests/$unit.tcl
source $::curfile
