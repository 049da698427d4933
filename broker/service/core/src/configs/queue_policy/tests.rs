use std::time::Duration;

use alluvium_config::Config;

use super::*;

const OVERRIDES: (&str, &str) = (OVERRIDES_DECLARATION, "true");
const BROKER_LIMIT: i16 = 7;

/// The layers above the broker's defaults.
#[derive(Clone, Copy, Default)]
struct Layers<'a> {
    own: &'a [(&'static str, &'a str)],
    declared: &'a [(&'static str, &'a str)],
    protocol_defaults: &'a [(&'static str, &'a str)],
}

impl Layers<'_> {
    fn read<T>(self, read: impl FnOnce(&QueuePolicy<'_>) -> T) -> T {
        let config =
            Config::with(&[("group.share.delivery.count.limit", &BROKER_LIMIT.to_string())]).unwrap();
        let image = MetadataImage::default();
        let own: Configs =
            self.own.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let values = |pairs: &[(&'static str, &str)]| -> Values {
            pairs.iter().map(|&(name, value)| (name, value.to_owned())).collect()
        };

        read(&QueuePolicy {
            group: GroupSettings::of(&config.into(), &image, "orders").with_own(Some(&own)),
            declarations: vec![Declared {
                protocol: Protocol::Sqs,
                values: values(self.declared),
                defaults: values(self.protocol_defaults),
                is_adopted: false,
            }],
        })
    }

    fn delivery_limit(self) -> (i16, Origin) {
        self.read(|policy| (policy.resolve().delivery_limit, policy.origin(DELIVERY_LIMIT)))
    }
}

const ALL: Layers<'static> = Layers {
    own: &[(DELIVERY_LIMIT, "2"), OVERRIDES],
    declared: &[(DELIVERY_LIMIT, "3")],
    protocol_defaults: &[(DELIVERY_LIMIT, "4")],
};

#[test]
fn each_layer_hides_those_below_it() {
    assert_eq!(ALL.delivery_limit(), (2, Origin::Queue));
    assert_eq!(Layers { own: &[], ..ALL }.delivery_limit(), (3, Origin::Declaration(Protocol::Sqs)));
    assert_eq!(Layers { own: &[], declared: &[], ..ALL }.delivery_limit(), (4, Origin::Default));
    assert_eq!(Layers::default().delivery_limit(), (BROKER_LIMIT, Origin::Default));
}

#[test]
fn without_the_mark_only_a_longer_lock_overrides_the_declaration() {
    let unmarked = Layers { own: &[(DELIVERY_LIMIT, "9")], ..ALL };
    assert_eq!(unmarked.delivery_limit(), (3, Origin::Declaration(Protocol::Sqs)));

    for (own_ms, seconds) in [("10000", 20), ("40000", 40)] {
        let layers = Layers { own: &[(LOCK, own_ms)], declared: &[(LOCK, "20000")], protocol_defaults: &[] };
        assert_eq!(layers.read(|policy| policy.resolve().lock), Duration::from_secs(seconds));
    }
}

#[test]
fn an_unparsable_value_falls_to_the_next_layer() {
    let bad_own = Layers { own: &[(DELIVERY_LIMIT, "many"), OVERRIDES], ..ALL };
    let bad_declaration = Layers { declared: &[(DELIVERY_LIMIT, "")], ..bad_own };
    let only_bad = Layers { protocol_defaults: &[], ..bad_declaration };
    let limits = [bad_own, bad_declaration, only_bad].map(|layers| layers.delivery_limit().0);
    assert_eq!(limits, [3, 4, BROKER_LIMIT]);

    let bad_order = Layers { own: &[(ORDER, "random"), OVERRIDES], declared: &[(ORDER, "key")], ..ALL };
    assert_eq!(bad_order.read(|policy| policy.resolve().order), Order::ByKey);
}

#[test]
fn an_unparsable_value_is_shown_as_it_is_stored() {
    let layers = Layers { own: &[(DELIVERY_LIMIT, "many"), OVERRIDES], ..ALL };
    layers.read(|policy| assert_eq!(policy.get(DELIVERY_LIMIT), ("many", Origin::Queue)));
}

#[test]
fn a_delay_of_minus_one_hides_the_declared_delay() {
    let layers = Layers { own: &[(DELAY, "-1"), OVERRIDES], declared: &[(DELAY, "5000")], ..ALL };
    assert_eq!(layers.read(|policy| policy.resolve().delay), None);
}
